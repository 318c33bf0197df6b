//! Matches consecutive parts of a batch on several threads, and joins the results in log order.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use sluice_storage::LogBatch;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::copies::MatchedCopies;
use super::matcher::Matcher;
use crate::addressed::decisions::Decisions;
use crate::parallel;

/// If matching a batch took longer than this, several threads match the next batch.
const SLOW_MATCHING: Duration = Duration::from_millis(1);

/// Chooses the number of threads for each batch, from the time that the last one took.
#[derive(Debug, Default)]
pub(crate) struct ParallelMatching {
    /// The time spent matching the last batch, summed over all threads. If the batch was split,
    /// this excludes the parts that the dispatcher task had to match itself. It also excludes time
    /// spent waiting for a thread, or even cheap batches would look slow on a busy machine.
    last_duration: Duration,
    /// One result buffer for each part, kept to reuse its memory.
    buffers: Vec<MatchedCopies>,
}

impl ParallelMatching {
    /// Like [`Matcher::match_messages`], but uses several threads if the last batch was slow.
    pub(crate) async fn match_batch(
        &mut self,
        matcher: &Arc<Matcher>,
        batch: &Arc<LogBatch>,
        range: Range<usize>,
        matches: &mut MatchedCopies,
        decisions: &Decisions,
    ) -> u64 {
        let threads =
            if self.last_duration > SLOW_MATCHING { parallel::worker_threads() } else { 1 };
        let part_len = range.len().div_ceil(threads);
        // Use one thread while administrators watch messages live, so that they see them in order.
        if part_len == range.len() || matcher.is_observed() {
            let started = Instant::now();
            let messages = matcher.match_messages(batch, range, matches, decisions);
            *self = Self { last_duration: started.elapsed(), buffers: Vec::new() };
            return messages;
        }
        matcher.reset(matches);
        let parts =
            range.clone().step_by(part_len).map(|start| start..range.end.min(start + part_len));
        let start_job = |part| {
            let matcher = Arc::clone(matcher);
            let batch = Arc::clone(batch);
            let mut buffer = self.buffers.pop().unwrap_or_default();
            // Matching a part can be slow, and the worker threads must keep serving their
            // connections.
            spawn_blocking(move || {
                let started = Instant::now();
                let messages = matcher.match_part(&batch, part, &mut buffer)?;
                Some((messages, buffer, started.elapsed()))
            })
        };
        let jobs: Vec<_> = parts.clone().map(start_job).collect();
        let mut total = 0;
        self.last_duration = Duration::ZERO;
        for (part, job) in parts.zip(jobs) {
            if let Ok(Some((messages, mut buffer, elapsed))) = job.await {
                matches.append(&mut buffer);
                self.buffers.push(buffer);
                self.last_duration += elapsed;
                total += messages;
            } else {
                // The part depends on earlier ones, or Tokio has cancelled its job at shutdown.
                total += matcher.add_matches(batch, part, matches, decisions);
            }
        }
        total
    }
}

#[cfg(test)]
mod tests {
    use sluice_delivery::HandleId;
    use sluice_mqtt::{ClientId, PacketId, QoS};
    use sluice_storage::{BatchBuilder, Epoch, LogItem, MessageView, Publisher};
    use sluice_storage_testing::{Memory, MemoryConfig};

    use super::*;
    use crate::matching::copies::MessageCopy;
    use crate::test_support::{
        FIRST, at, batch, connect_and_discard_output, log_batch, single_node, subscribe,
    };

    /// Each case lists the topics of a batch. A shared group subscribes to `shared`, and every
    /// message on the topic `once` is a retransmission of the same QoS 2 message.
    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn several_threads_find_the_same_copies_as_one() {
        let cases: [&[&str]; 3] = [
            &["a", "b", "a", "c", "b", "a", "a", "c", "b"],
            &["a", "shared", "a", "b", "shared", "shared", "c", "a"],
            &["once", "a", "b", "a", "once", "c", "a", "once"],
        ];
        for topics in cases {
            assert_eq!(copies_of(topics, true).await, copies_of(topics, false).await, "{topics:?}");
        }
    }

    async fn copies_of(topics: &[&str], in_parallel: bool) -> Vec<(HandleId, Vec<MessageCopy>)> {
        let routing = single_node(&Memory::new(MemoryConfig::default()).stores());
        for (client, filter) in [("x", "#"), ("y", "a")] {
            let client_id = ClientId::new(client);
            connect_and_discard_output(&routing, &client_id);
            for filter in [filter, "$share/group/shared"] {
                subscribe(&routing.subscriptions, &client_id, filter, QoS::AtMostOnce);
            }
        }
        let template = batch("payload");
        let item = |(offset, &topic)| {
            let qos = if topic == "once" { QoS::ExactlyOnce } else { QoS::AtLeastOnce };
            let publisher = Publisher {
                client_id: ClientId::new("p"),
                incarnation: FIRST,
                epoch: Epoch::new(1),
            };
            let mut builder = BatchBuilder::new(Arc::new(publisher), 1000);
            builder.push(&MessageView {
                topic,
                qos,
                packet_id: PacketId::new(1),
                ..template.view(0)
            });
            (at(offset), LogItem::Publishes(builder.finish()))
        };
        let log =
            Arc::new(LogBatch { items: (1..).zip(topics).map(item).collect(), ..log_batch("") });
        let (mut matches, decisions, range) =
            (MatchedCopies::default(), Decisions::default(), 0..topics.len());
        // The dispatcher matches in parallel if the previous batch took a long time.
        let last_duration = if in_parallel { Duration::MAX } else { Duration::ZERO };
        let mut state = ParallelMatching { last_duration, buffers: Vec::new() };
        let matcher = Arc::new(routing.matcher());
        let messages = state.match_batch(&matcher, &log, range, &mut matches, &decisions).await;
        assert_eq!(state.buffers.is_empty(), !in_parallel, "only parallel matching uses buffers");
        assert_eq!(messages, topics.len() as u64);
        assert_eq!(matches.iter().len(), 2);
        matches.iter().map(|recipient| (recipient.handle_id, recipient.copies.clone())).collect()
    }
}
