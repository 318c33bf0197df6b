//! Finds out whether a target that refuses the held messages would accept a newer one.
//!
//! Usually the next message of another stream shows that. But there may be no other stream, or the
//! held messages may leave no memory for it. So newer messages are sent out of turn, as *probes*.
//! Unless all older messages of its stream are known to be dead letters, an accepted probe is sent
//! again in its turn, so that the target never receives an older message last.

use std::collections::HashMap;
use std::sync::Arc;

use sluice_integrations::{Message, Outcome};
use sluice_session::IntegrationQueue;
use sluice_storage::IntegrationQueues;
use tokio::sync::Mutex;

use super::message::{WaitingMessage, set_decoded, to_target_message};
use super::sender::IntegrationSender;

/// The maximum number of unread messages that follow one failed retry.
const MAX_PROBES: usize = 8;
/// How much of the queue one search reads.
const MAX_PAGES: usize = 100;
const PAGE_MESSAGES: usize = 1000;
const PAGE_BYTES: usize = 1 << 20;

pub(super) struct Prober {
    sender: IntegrationSender,
    queues: Arc<dyn IntegrationQueues>,
    queue: IntegrationQueue,
    /// The sequence number after which the search for unread messages continues.
    searched_seq: Mutex<u64>,
}

impl Prober {
    pub(super) fn new(
        sender: IntegrationSender,
        queues: Arc<dyn IntegrationQueues>,
        queue: IntegrationQueue,
    ) -> Self {
        Self { sender, queues, queue, searched_seq: Mutex::new(0) }
    }

    /// Sends `held`, and then messages that follow `last_read_seq`, until the target accepts one.
    /// Returns its sequence number.
    pub(super) async fn find_accepted(
        &self,
        held: Vec<WaitingMessage>,
        last_read_seq: Option<u64>,
    ) -> Option<u64> {
        let held = held.into_iter().filter(|it| !self.sender.store.is_erased(&it.stored));
        if let Some(seq) = self.send_until_accepted(held.map(|it| it.message).collect()).await {
            return Some(seq);
        }
        let (Some(last_read_seq), Ok(mut searched)) = (last_read_seq, self.searched_seq.try_lock())
        else {
            return None;
        };
        let (unread, end) = self.search(last_read_seq.max(*searched)).await;
        let accepted = self.send_until_accepted(unread).await;
        // An accepted message may be needed again before the worker reaches it.
        if accepted.is_none() {
            *searched = end;
        }
        accepted
    }

    /// Returns one message each of the next few publishers, and where the search has ended.
    async fn search(&self, mut after: u64) -> (Vec<Message>, u64) {
        let IntegrationQueue { key, incarnation, .. } = &self.queue;
        let mut newest = HashMap::new();
        for _ in 0..MAX_PAGES {
            // The worker reports a storage error when it reads this far.
            let page = self.queues.read(key, *incarnation, after, PAGE_MESSAGES, PAGE_BYTES).await;
            let start = after;
            for queued in page.into_iter().flat_map(|page| page.messages) {
                if newest.len() < MAX_PROBES {
                    after = queued.seq;
                    if !self.sender.store.is_erased(&queued.message) {
                        newest.insert(queued.message.batch().publisher().client_id.clone(), queued);
                    }
                }
            }
            if after == start {
                break;
            }
            tokio::task::yield_now().await;
        }
        let mut found = Vec::new();
        for queued in newest.into_values() {
            let mut message =
                to_target_message(*incarnation, queued.seq, &queued.message, &self.sender.rules);
            if let Some(payloads) = &self.sender.payloads {
                let stored = std::slice::from_ref(&queued.message);
                let decoded = payloads.decode_to_send(stored).await.pop().flatten();
                set_decoded(&mut message, Some(payloads), decoded);
            }
            found.push(message);
        }
        (found, after)
    }

    async fn send_until_accepted(&self, probes: Vec<Message>) -> Option<u64> {
        let is_stopped = || self.sender.stop.is_cancelled();
        for probe in probes.chunks(1) {
            match self.sender.target.deliver_until(probe, &is_stopped).await {
                Ok(outcomes) if outcomes == [Outcome::Delivered] => return Some(probe[0].id.seq),
                Err(error) if error.suspect.is_none() => break,
                Ok(_) | Err(_) => {}
            }
        }
        None
    }
}
