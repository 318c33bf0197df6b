//! Lists, resends and deletes the messages that targets have rejected.

use std::collections::HashSet;
use std::sync::Arc;

use sluice_integrations::{Message, Outcome, ReceivedMessage, Target};
use sluice_session::{IntegrationSessions, integration_client};
use sluice_storage::StorageError;

use super::error::{IntegrationError, invalid};
use super::settings::IntegrationSettings;
use super::store::{DeadLetter, Store};
use super::targets::Targets;
use super::worker::{self, set_decoded, to_target_message};

/// The dead letters of all integrations. Each method takes the ID of an integration.
pub struct DeadLetters {
    sessions: Arc<IntegrationSessions>,
    store: Arc<Store>,
    targets: Arc<Targets>,
}

impl DeadLetters {
    pub(super) fn new(
        sessions: Arc<IntegrationSessions>,
        store: Arc<Store>,
        targets: Arc<Targets>,
    ) -> Self {
        Self { sessions, store, targets }
    }

    pub fn count(&self, id: &str) -> usize {
        self.store.dead_letter_count(id)
    }

    pub fn list(&self, id: &str) -> Vec<Arc<DeadLetter>> {
        self.store.dead_letters(id)
    }

    /// Resends the dead letters with these numbers, or all of them if `numbers` is `None`.
    /// Deletes those that are delivered or skipped, and returns their count. Stores the new reason
    /// for those that are rejected again.
    pub async fn send(&self, id: &str, numbers: Option<&[u64]>) -> Result<usize, IntegrationError> {
        let stored = self.store.get(id).ok_or(IntegrationError::NotFound)?;
        let integration = &stored.integration;
        let settings = IntegrationSettings::read(&integration.r#type, &integration.configuration)
            .map_err(IntegrationError::Invalid)?;
        let target = self.targets.open(integration)?;
        let mut letters = self.store.dead_letters(id);
        letters.retain(|letter| numbers.is_none_or(|numbers| numbers.contains(&letter.number)));
        let (total, own_id) = (letters.len(), integration_client(id));
        let (received, letters): (Vec<_>, Vec<_>) =
            letters.into_iter().partition(|it| it.message.batch().publisher().client_id == own_id);
        let stopped = |deleted, error| {
            let reason = format!("stopped after {deleted} of {total} dead letters: {error}");
            invalid("clientConfiguration", reason)
        };
        let (outcomes, error) = receive_again(&*target, &received).await;
        let mut deleted = self.update(id, &received, outcomes).await?;
        if let Some(error) = error {
            return Err(stopped(deleted, error));
        }
        let (incarnation, rules) = (self.sessions.incarnation(id), self.sessions.rules());
        let convert = |letter: &Arc<DeadLetter>| {
            to_target_message(incarnation, letter.queue_seq(), &letter.message, rules)
        };
        let messages: Vec<Message> = letters.iter().map(convert).collect();
        let payloads = self.targets.payloads_for(integration).filter(|_| !settings.is_source);
        let mut start = 0;
        while start < messages.len() {
            let len = settings.batch_len(messages[start..].iter().map(worker::size));
            let mut batch = messages[start..][..len].to_vec();
            if let Some(payloads) = &payloads {
                let stored: Vec<_> =
                    letters[start..][..len].iter().map(|it| it.message.clone()).collect();
                let decoded = payloads.decode_to_send(&stored).await;
                batch.truncate(decoded.len());
                batch
                    .iter_mut()
                    .zip(decoded)
                    .for_each(|(message, it)| set_decoded(message, Some(payloads), it));
            }
            let end = start + batch.len();
            let (outcomes, error) = match target.deliver(&batch).await {
                Ok(outcomes) => (outcomes.into_iter().map(Some).collect(), None),
                Err(error) => (error.outcomes, Some(error.message)),
            };
            deleted += self.update(id, &letters[start..end], outcomes).await?;
            if let Some(error) = error {
                return Err(stopped(deleted, error));
            }
            start = end;
        }
        Ok(deleted)
    }

    /// Stores the outcomes of resent dead letters. Returns how many of them it has deleted.
    async fn update(
        &self,
        id: &str,
        letters: &[Arc<DeadLetter>],
        outcomes: Vec<Option<Outcome>>,
    ) -> Result<usize, IntegrationError> {
        let is_done = |(_, outcome): &(&Arc<DeadLetter>, &Option<Outcome>)| match outcome {
            Some(Outcome::Delivered | Outcome::Skipped) => true,
            Some(Outcome::Rejected(_) | Outcome::Outdated) | None => false,
        };
        let done = letters.iter().zip(&outcomes).filter(is_done);
        let done: Vec<u64> = done.map(|(letter, _)| letter.number).collect();
        if !done.is_empty() {
            self.store.delete_dead_letters(id, &done).await?;
        }
        let mut rejected = Vec::new();
        // Do not bring back a letter that was deleted during the request.
        let remaining: HashSet<u64> =
            self.store.dead_letters(id).iter().map(|letter| letter.number).collect();
        for (letter, outcome) in letters.iter().zip(outcomes) {
            if let Some(Outcome::Rejected(reason)) = outcome
                && reason != letter.reason
                && remaining.contains(&letter.number)
            {
                // Keep `failed_ms`, because it determines the order in which letters are resent.
                rejected.push(DeadLetter { reason, ..DeadLetter::clone(letter) });
            }
        }
        if !rejected.is_empty() {
            self.store.add_dead_letters(id, &rejected).await?;
        }
        Ok(done.len())
    }

    /// Deletes the stored rows of erased messages, which the other methods already leave out.
    pub async fn delete_erased(&self) -> Result<(), StorageError> {
        self.store.delete_orphans().await
    }

    /// Deletes the dead letters with these numbers, or all of them if `numbers` is `None`.
    pub async fn delete(
        &self,
        id: &str,
        numbers: Option<&[u64]>,
    ) -> Result<usize, IntegrationError> {
        self.store.get(id).ok_or(IntegrationError::NotFound)?;
        let mut to_delete: Vec<u64> =
            self.store.dead_letters(id).iter().map(|letter| letter.number).collect();
        to_delete.retain(|number| numbers.is_none_or(|numbers| numbers.contains(number)));
        if !to_delete.is_empty() {
            self.store.delete_dead_letters(id, &to_delete).await?;
        }
        Ok(to_delete.len())
    }
}

/// Publishes the letters that a bridge has received. Stops at the first error of storage.
async fn receive_again(
    target: &dyn Target,
    letters: &[Arc<DeadLetter>],
) -> (Vec<Option<Outcome>>, Option<String>) {
    let mut outcomes = Vec::new();
    for view in letters.iter().map(|letter| letter.message.view()) {
        let message = ReceivedMessage {
            topic: view.topic.to_owned(),
            payload: view.payload.to_vec(),
            qos: view.qos,
            retain: view.retain,
            expiry_s: view.expiry_s,
            properties: view.properties.to_vec(),
        };
        match target.receive_again(message).await {
            Ok(outcome) => outcomes.push(Some(outcome)),
            Err(error) => return (outcomes, Some(error)),
        }
    }
    (outcomes, None)
}
