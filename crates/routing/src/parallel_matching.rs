//! Matches consecutive parts of a batch on several threads, and joins the results in log order.

use std::ops::Range;
use std::sync::Arc;

use sluice_mqtt::QoS;
use sluice_storage::{Kind, LogBatch, LogItem, MessageView};
use tokio::task::spawn_blocking;

use super::decisions::Decisions;
use super::dispatcher::{Dispatcher, publishes_at};
use super::matched_copies::MatchedCopies;
use super::parallel;
use super::subscriptions::SubscriptionState;

impl Dispatcher {
    /// Has the same result as [`Self::match_messages`]. `buffers` keeps memory for the next call.
    pub(super) async fn match_in_parallel(
        &self,
        batch: &Arc<LogBatch>,
        range: Range<usize>,
        matches: &mut MatchedCopies,
        decisions: &Decisions,
        buffers: &mut Vec<MatchedCopies>,
    ) -> u64 {
        let part_len = range.len().div_ceil(parallel::worker_threads());
        // Administrators who watch messages see them in order.
        if part_len == range.len() || self.live_messages.observers().is_some() {
            return self.match_messages(batch, range, matches, decisions);
        }
        matches.clear(self.slots.id_end());
        let job = |start: usize| {
            let part = start..range.end.min(start + part_len);
            let (dispatcher, batch) = (self.clone(), Arc::clone(batch));
            let mut buffer = buffers.pop().unwrap_or_default();
            // A part can take long, and the worker threads must keep serving their connections.
            spawn_blocking(move || {
                (dispatcher.match_part(&batch, part.clone(), &mut buffer), part, buffer)
            })
        };
        let jobs: Vec<_> = range.clone().step_by(part_len).map(job).collect();
        let mut messages = 0;
        for job in jobs {
            let (matched, part, mut buffer) = job.await.expect("matching does not panic");
            matches.append(&mut buffer);
            buffers.push(buffer);
            messages +=
                matched.unwrap_or_else(|| self.add_matches(batch, part, matches, decisions));
        }
        messages
    }

    /// Returns the number of messages. Returns `None` and matches nothing if the result depends on
    /// earlier parts of the batch.
    fn match_part(
        &self,
        batch: &LogBatch,
        part: Range<usize>,
        matches: &mut MatchedCopies,
    ) -> Option<u64> {
        matches.clear(self.slots.id_end());
        let subscriptions = self.subscriptions.read();
        for (position, item) in &batch.items[part.clone()] {
            let LogItem::Publishes(publishes) = item else { return None };
            if subscriptions.is_behind(position.offset)
                || publishes.views().any(|message| depends_on_order(&message, &subscriptions))
            {
                return None;
            }
        }
        let (no_decisions, mut messages) = (Decisions::default(), 0);
        for item in part {
            let (position, publishes) = publishes_at(batch, item);
            for index in 0..publishes.len() {
                let at = (item, index);
                self.route(&subscriptions, matches, publishes, position, at, &no_decisions);
                messages += 1;
            }
        }
        Some(messages)
    }
}

/// QoS 2 messages and Wills may repeat earlier ones, and the members of a shared group take turns.
fn depends_on_order(message: &MessageView<'_>, subscriptions: &SubscriptionState) -> bool {
    if message.kind != Kind::Publish || message.qos == QoS::ExactlyOnce {
        return true;
    }
    let mut has_group = false;
    subscriptions.index.matches_groups(message.topic, &mut |_| has_group = true);
    has_group
}
