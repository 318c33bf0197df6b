//! Matches consecutive parts of a batch on several threads, and joins the results in log order.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use sluice_mqtt::QoS;
use sluice_storage::{LogBatch, LogItem, MessageKind, MessageView};
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::decisions::Decisions;
use super::dispatcher::{Dispatcher, publishes_at};
use super::matched_copies::MatchedCopies;
use super::parallel;
use super::subscriptions::SubscriptionState;

/// If matching a batch took longer than this, several threads match the next batch.
const SLOW_MATCHING: Duration = Duration::from_millis(1);

/// State carried over from one batch to the next.
#[derive(Debug, Default)]
pub(super) struct MatchingState {
    /// The time spent matching the last batch, summed over all threads. If the batch was split,
    /// this excludes the parts that the dispatcher task had to match itself. It also excludes time
    /// spent waiting for a thread, or even cheap batches would look slow on a busy machine.
    pub(super) last_duration: Duration,
    /// One result buffer for each part, kept to reuse its memory.
    pub(super) buffers: Vec<MatchedCopies>,
}

impl Dispatcher {
    /// Like [`Self::match_messages`], but uses several threads if the last batch was slow.
    pub(super) async fn match_batch(
        &self,
        batch: &Arc<LogBatch>,
        range: Range<usize>,
        matches: &mut MatchedCopies,
        decisions: &Decisions,
        state: &mut MatchingState,
    ) -> u64 {
        let threads =
            if state.last_duration > SLOW_MATCHING { parallel::worker_threads() } else { 1 };
        let part_len = range.len().div_ceil(threads);
        // Use one thread while administrators watch messages live, so that they see them in order.
        if part_len == range.len() || self.live_messages.observers().is_some() {
            let started = Instant::now();
            let messages = self.match_messages(batch, range, matches, decisions);
            *state = MatchingState { last_duration: started.elapsed(), buffers: Vec::new() };
            return messages;
        }
        matches.clear(self.session_handles.id_upper_bound());
        let parts =
            range.clone().step_by(part_len).map(|start| start..range.end.min(start + part_len));
        let start_job = |part| {
            let dispatcher = self.clone();
            let batch = Arc::clone(batch);
            let mut buffer = state.buffers.pop().unwrap_or_default();
            // Matching a part can be slow, and the worker threads must keep serving their
            // connections.
            spawn_blocking(move || {
                let started = Instant::now();
                let messages = dispatcher.match_part(&batch, part, &mut buffer)?;
                Some((messages, buffer, started.elapsed()))
            })
        };
        let jobs: Vec<_> = parts.clone().map(start_job).collect();
        let mut total = 0;
        state.last_duration = Duration::ZERO;
        for (part, job) in parts.zip(jobs) {
            if let Ok(Some((messages, mut buffer, elapsed))) = job.await {
                matches.append(&mut buffer);
                state.buffers.push(buffer);
                state.last_duration += elapsed;
                total += messages;
            } else {
                // The part depends on earlier ones, or Tokio has cancelled its job at shutdown.
                total += self.add_matches(batch, part, matches, decisions);
            }
        }
        total
    }

    /// Matches one part, and returns the number of its messages. Returns `None` and matches nothing
    /// if the result depends on earlier parts of the batch.
    fn match_part(
        &self,
        batch: &LogBatch,
        part: Range<usize>,
        matches: &mut MatchedCopies,
    ) -> Option<u64> {
        let subscriptions = self.subscriptions.read();
        for (position, item) in &batch.items[part.clone()] {
            let LogItem::Publishes(publishes) = item else { return None };
            if subscriptions.is_behind(position.offset)
                || publishes.views().any(|message| depends_on_order(&message, &subscriptions))
            {
                return None;
            }
        }
        matches.clear(0);
        let no_decisions = Decisions::default();
        let mut messages = 0;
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

/// Whether routing this message depends on earlier messages. QoS 2 messages and Wills may be
/// duplicates, and the members of a shared group take turns.
fn depends_on_order(message: &MessageView<'_>, subscriptions: &SubscriptionState) -> bool {
    if message.kind != MessageKind::Publish || message.qos == QoS::ExactlyOnce {
        return true;
    }
    let mut has_group = false;
    subscriptions.index.matches_groups(message.topic, &mut |_| has_group = true);
    has_group
}
