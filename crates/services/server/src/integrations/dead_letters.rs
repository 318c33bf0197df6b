//! Lists, resends and deletes the messages that targets have rejected.

use std::collections::HashSet;
use std::sync::Arc;

use sluice_integrations::{Message, Outcome, ReceivedMessage, Target};
use sluice_payloads::Payloads;
use sluice_session::{IntegrationSessions, integration_client};
use sluice_storage::{Incarnation, QueueKey, QueuedMessage, StorageError};

use super::error::{IntegrationError, invalid};
use super::letter::DeadLetter;
use super::settings::IntegrationSettings;
use super::store::Store;
use super::targets::Targets;
use super::unlisted::Place;
use super::worker::{self, set_decoded, to_target_message};

/// How much of the queue one search for unlisted letters reads.
const PAGE_MESSAGES: usize = 2000;
const PAGE_BYTES: usize = 4 << 20;

/// What became of the dead letters that were sent again. Only those in `sent` were deleted.
#[derive(Clone, Copy, Debug, Default)]
pub struct Resent {
    pub sent: usize,
    pub rejected: usize,
    /// The integration's settings now exclude them, or they have expired.
    pub excluded: usize,
}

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

    /// How many of the letters are missing from [`Self::list`].
    pub fn unlisted_count(&self, id: &str) -> usize {
        self.store.unlisted().count(id)
    }

    pub fn list(&self, id: &str) -> Vec<Arc<DeadLetter>> {
        self.store.dead_letters(id)
    }

    /// Resends the dead letters with these numbers, or all of them if `numbers` is `None`. Deletes
    /// those that are delivered, and stores the new reason for those that are rejected again.
    pub async fn send(
        &self,
        id: &str,
        numbers: Option<&[u64]>,
    ) -> Result<Resent, IntegrationError> {
        let stored = self.store.get(id).ok_or(IntegrationError::NotFound)?;
        let integration = &stored.integration;
        let settings = IntegrationSettings::read(&integration.r#type, &integration.configuration)
            .map_err(IntegrationError::Invalid)?;
        let chunks = if numbers.is_none() { self.store.unlisted().chunks(id) } else { Vec::new() };
        let mut letters = self.store.dead_letters(id);
        letters.retain(|letter| numbers.is_none_or(|numbers| numbers.contains(&letter.number)));
        let mut resend = Resend {
            sessions: &self.sessions,
            store: &self.store,
            id,
            incarnation: self.sessions.incarnation(id),
            target: self.targets.open(integration)?,
            payloads: self.targets.payloads_for(integration).filter(|_| !settings.is_source),
            settings,
            total: if numbers.is_none() { self.count(id) } else { letters.len() },
            counts: Resent::default(),
        };
        let own_id = integration_client(id);
        let (received, letters): (Vec<_>, Vec<_>) =
            letters.into_iter().partition(|it| it.message.batch().publisher().client_id == own_id);
        let (outcomes, error) = receive_again(&*resend.target, &received).await;
        resend.record(&received, None, outcomes, error).await?;
        // A client's unlisted letters are older than its listed ones.
        for chunk in chunks {
            resend.send_unlisted(chunk).await?;
        }
        resend.deliver(&letters, None).await?;
        Ok(resend.counts)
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
        self.store.delete_dead_letters(id, &to_delete).await?;
        let unlisted =
            if numbers.is_none() { self.store.trim_unlisted(id, 0..0).await? } else { 0 };
        Ok(to_delete.len() + unlisted)
    }
}

/// One request to send dead letters again. In its methods, `chunk` is `None` for listed letters.
struct Resend<'a> {
    sessions: &'a IntegrationSessions,
    store: &'a Store,
    id: &'a str,
    incarnation: Incarnation,
    target: Arc<dyn Target>,
    payloads: Option<Arc<Payloads>>,
    settings: IntegrationSettings,
    total: usize,
    counts: Resent,
}

impl Resend<'_> {
    /// A letter whose message has left the queue stays, until the integration counts it as lost.
    async fn send_unlisted(&mut self, chunk: u64) -> Result<(), IntegrationError> {
        let (queues, store) = (Arc::clone(self.sessions.queues()), self.store);
        let key = QueueKey::Application(integration_client(self.id));
        let places = store.unlisted().places(self.id, chunk);
        let mut rest = places.as_slice();
        while let Some(first) = rest.first() {
            let after = first.seq.saturating_sub(1);
            let page =
                queues.read_again(&key, self.incarnation, after, PAGE_MESSAGES, PAGE_BYTES).await?;
            let Some(last_seq) = page.messages.last().map(|last| last.seq) else { break };
            let mut letters = letters_at(rest, page.messages);
            rest = &rest[rest.partition_point(|place| place.seq <= last_seq)..];
            let erased = letters.extract_if(.., |letter| store.is_erased(&letter.message));
            let erased: Vec<u64> = erased.map(|letter| letter.number).collect();
            self.delete(&erased, Some(chunk)).await?;
            self.deliver(&letters, Some(chunk)).await?;
        }
        Ok(())
    }

    async fn deliver(
        &mut self,
        mut letters: &[Arc<DeadLetter>],
        chunk: Option<u64>,
    ) -> Result<(), IntegrationError> {
        while !letters.is_empty() {
            let mut messages = self.next_batch(letters);
            if messages.is_empty() {
                // The first letter was erased during an earlier request.
                letters = &letters[1..];
                continue;
            }
            if let Some(payloads) = &self.payloads {
                let stored: Vec<_> =
                    letters[..messages.len()].iter().map(|it| it.message.clone()).collect();
                let decoded = payloads.decode_to_send(&stored).await;
                messages.truncate(decoded.len());
                for (message, decoded) in messages.iter_mut().zip(decoded) {
                    set_decoded(message, Some(payloads), decoded);
                }
            }
            let (outcomes, error) = match self.target.deliver(&messages).await {
                Ok(outcomes) => (outcomes.into_iter().map(Some).collect(), None),
                Err(error) => (error.outcomes, Some(error.message)),
            };
            let (batch, later) = letters.split_at(messages.len());
            self.record(batch, chunk, outcomes, error).await?;
            letters = later;
        }
        Ok(())
    }

    /// Converts the first letters that fit into a batch, up to an erased one.
    fn next_batch(&self, letters: &[Arc<DeadLetter>]) -> Vec<Message> {
        let rules = self.sessions.rules();
        let messages = letters
            .iter()
            .take_while(|letter| !self.store.is_erased(&letter.message))
            .take(self.settings.batch_messages)
            .map(|it| to_target_message(self.incarnation, it.queue_seq(), &it.message, rules));
        let mut messages = Vec::from_iter(messages);
        let len = self.settings.batch_len(messages.iter().map(worker::size));
        messages.truncate(len);
        messages
    }

    /// Stores and counts the outcomes of one request, and then fails if it has ended with an error.
    async fn record(
        &mut self,
        letters: &[Arc<DeadLetter>],
        chunk: Option<u64>,
        outcomes: Vec<Option<Outcome>>,
        error: Option<String>,
    ) -> Result<(), IntegrationError> {
        let (mut sent, mut changed) = (Vec::new(), Vec::new());
        for (letter, outcome) in letters.iter().zip(outcomes) {
            match outcome {
                None => {}
                Some(Outcome::Delivered) => sent.push(letter.number),
                Some(Outcome::Skipped | Outcome::Outdated) => self.counts.excluded += 1,
                Some(Outcome::Rejected(reason)) => {
                    self.counts.rejected += 1;
                    if chunk.is_none() && reason != letter.reason {
                        // Keep `failed_ms`, because it determines the order of a resend.
                        changed.push(DeadLetter { reason, ..DeadLetter::clone(letter) });
                    }
                }
            }
        }
        self.delete(&sent, chunk).await?;
        self.counts.sent += sent.len();
        if !changed.is_empty() {
            // Do not bring back a letter that was deleted during the request.
            let remaining: HashSet<u64> =
                self.store.dead_letters(self.id).iter().map(|letter| letter.number).collect();
            changed.retain(|letter| remaining.contains(&letter.number));
            self.store.add_dead_letters(self.id, &changed).await?;
        }
        let Some(error) = error else { return Ok(()) };
        let (sent, total) = (self.counts.sent, self.total);
        let reason = format!("stopped after {sent} of {total} dead letters: {error}");
        Err(invalid("clientConfiguration", reason))
    }

    async fn delete(&self, numbers: &[u64], chunk: Option<u64>) -> Result<(), StorageError> {
        match chunk {
            _ if numbers.is_empty() => Ok(()),
            Some(chunk) => self.store.delete_unlisted(self.id, chunk, numbers).await,
            None => self.store.delete_dead_letters(self.id, numbers).await,
        }
    }
}

/// Makes letters of the messages that are at these places. Their numbers are the sequence numbers.
fn letters_at(places: &[Place], messages: Vec<QueuedMessage>) -> Vec<Arc<DeadLetter>> {
    let letter = |QueuedMessage { seq, message, .. }: QueuedMessage| {
        let place = Place { seq, received_ms: message.batch().received_at_ms() };
        places.binary_search(&place).ok()?;
        Some(Arc::new(DeadLetter { number: seq, reason: String::new(), failed_ms: 0, message }))
    };
    messages.into_iter().filter_map(letter).collect()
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
