//! Runs a source: publishes the records of its feed, and then lets the feed commit them.
//!
//! A record is *completed* when it is stored, as a message or as a dead letter.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use sluice_integrations::{Feed, Message, Outcome, Target, dead_letter_content};
use sluice_mqtt::{ClientId, QoS};
use sluice_storage::{
    BatchBuilder, Epoch, Incarnation, MessageKind, MessageRef, MessageView, Publisher,
};
use sluice_telemetry::clock;
use tokio_util::sync::CancellationToken;

use super::error::RESTART_DELAY;
use super::letter::DeadLetter;
use super::settings::IntegrationSettings;
use super::source_positions::SourcePositions;
use super::status::{IntegrationState, SharedStatus};
use super::store::{Integration, Store};

pub(super) struct Source<'a> {
    pub(super) integration: &'a Integration,
    pub(super) target: &'a dyn Target,
    pub(super) store: &'a Store,
    pub(super) positions: &'a SourcePositions,
    pub(super) status: &'a SharedStatus,
    pub(super) stop: &'a CancellationToken,
    pub(super) max_message_bytes: usize,
}

impl Source<'_> {
    /// Returns after `stop`, once the records in progress are committed.
    pub(super) async fn run(&self, settings: &IntegrationSettings) {
        self.status.clear_receive_failure();
        self.status.set_connect_failure(None);
        self.status.set_oldest(None);
        let is_enabled = self.integration.enabled;
        let state = if is_enabled { IntegrationState::Running } else { IntegrationState::Paused };
        self.status.set_state(state);
        tokio::select! {
            never = self.show_lag() => match never {},
            () = self.read(settings), if is_enabled => {}
            () = self.stop.cancelled(), if !is_enabled => {}
        }
    }

    async fn show_lag(&self) -> Infallible {
        if let Some(mut lags) = self.target.watch_lag() {
            while let Some(mut lag) = lags.recv().await {
                if let Ok(lag) = &mut lag {
                    let (id, positions) =
                        (&self.integration.id, std::mem::take(&mut lag.positions));
                    // Older positions cost only repeats, and the next report tries again.
                    drop(self.positions.save(self.store, id, positions).await);
                }
                let error = lag.map_or_else(Some, |lag| {
                    self.status.set_source_lag(&lag, self.integration.enabled);
                    self.status.set_notices(lag.notices);
                    lag.error
                });
                let retrying = |error| IntegrationState::Retrying { error, next_ms: retry_ms() };
                self.status.set_connect_failure(error.map(retrying));
            }
        }
        std::future::pending().await
    }

    async fn read(&self, settings: &IntegrationSettings) {
        while let Some(mut feed) = self.target.feed(settings.batch_messages, settings.batch_bytes) {
            let error = self.follow(&mut feed).await;
            feed.close().await;
            let Some(error) = error else { return };
            if self.wait_to_retry(error).await.is_none() {
                return;
            }
        }
    }

    /// Returns the error of the feed. This and the next functions return `None` after `stop`.
    async fn follow(&self, feed: &mut Feed) -> Option<String> {
        loop {
            match self.stop.run_until_cancelled(feed.batches.recv()).await? {
                Some(Ok(records)) => self.complete(&records, feed).await?,
                Some(Err(error)) => return Some(error),
                None => return Some("the reader has failed; see the node's log".into()),
            }
        }
    }

    /// Gives up if the feed fails, because the next one reads the remaining records again.
    async fn complete(&self, records: &[Message], feed: &Feed) -> Option<()> {
        let mut completed = 0;
        while !feed.completed.is_closed() {
            let rest = &records[completed..];
            self.status.set_oldest(rest.iter().map(|record| record.received_ms).min());
            let (outcomes, error) = match self.target.deliver(rest).await {
                Ok(outcomes) => (outcomes, None),
                Err(error) => (
                    error.outcomes.into_iter().map_while(|known| known).collect(),
                    Some(error.message),
                ),
            };
            completed += outcomes.len();
            self.record_outcomes(rest, outcomes).await?;
            feed.completed.send(completed).await.ok();
            let Some(error) = error else {
                self.status.clear_receive_failure();
                break;
            };
            self.wait_to_retry(error).await?;
        }
        Some(())
    }

    async fn record_outcomes(&self, records: &[Message], outcomes: Vec<Outcome>) -> Option<()> {
        let (id, total) = (&self.integration.id, outcomes.len());
        let skipped = outcomes.iter().filter(|outcome| **outcome == Outcome::Skipped).count();
        let mut letters: Vec<DeadLetter> = Vec::new();
        for (record, outcome) in records.iter().zip(outcomes) {
            if let Outcome::Rejected(reason) = outcome {
                let last = letters.last().map(|it| it.number);
                let number = last.unwrap_or_else(|| self.store.last_received_number(id)) + 1;
                let message = self.to_stored(record);
                letters.push(DeadLetter { number, reason, failed_ms: clock::wall_ms(), message });
            }
        }
        self.status.skipped.fetch_add(skipped as u64, Ordering::Relaxed);
        self.status.received.fetch_add((total - skipped - letters.len()) as u64, Ordering::Relaxed);
        while !letters.is_empty()
            && let Err(error) = self.store.add_dead_letters(id, &letters).await
        {
            self.wait_to_retry(format!("cannot store dead letters: {error}")).await?;
        }
        self.status.rejected.fetch_add(letters.len() as u64, Ordering::Relaxed);
        Some(())
    }

    /// The record's position takes the place of a client ID.
    fn to_stored(&self, record: &Message) -> MessageRef {
        let position = format!("partition {}, offset {}", record.id.incarnation, record.id.seq);
        let client_id = ClientId::new(&position);
        let publisher = Publisher { client_id, incarnation: Incarnation::NONE, epoch: Epoch::NONE };
        let (properties, payload) = dead_letter_content(record, self.max_message_bytes);
        let mut batch = BatchBuilder::new(Arc::new(publisher), record.received_ms);
        batch.push(&MessageView {
            kind: MessageKind::Publish,
            qos: QoS::AtLeastOnce,
            retain: false,
            packet_id: None,
            expiry_s: None,
            topic: &record.topic,
            properties: &properties,
            payload,
        });
        MessageRef::new(batch.finish(), 0)
    }

    async fn wait_to_retry(&self, error: String) -> Option<()> {
        self.status.receiving_failed(error, retry_ms());
        self.status.retries.fetch_add(1, Ordering::Relaxed);
        self.stop.run_until_cancelled(tokio::time::sleep(RESTART_DELAY)).await
    }
}

fn retry_ms() -> u64 {
    clock::wall_ms() + RESTART_DELAY.as_millis() as u64
}
