//! The owner's work on topics. Each *job* does one step for one topic, and reports it in the queue
//! log. Jobs run concurrently, so a topic that fails delays no other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use sluice_cluster_services::Topic;
use sluice_storage::{BoxFuture, MessageRef, Position, QueueEntry, SourceId, StorageError};
use sluice_telemetry::{FullQueue, Throttle};
use tokio::time::{Instant, sleep};

use super::protocol::{ApplicationOp, Name, PageEnd, Refill, Status, TopicId};
use super::queue::{Queue, Staged};
use super::state::{Applications, has_room, keeps_up};
use super::topics::{FORWARDED, Stored, TopicPage, TopicState, Topics};
use crate::codec::StoredMessage;
use crate::effects::Size;
use crate::group::Groups;
use crate::payloads::PayloadId;
use crate::requests::Requests;

/// The [`weight`] of the entries of one job.
const MAX_JOB_WEIGHT: u64 = 1 << 20;
/// The jobs of a partition share this [`weight`], but each has at least one entry.
const MAX_TOTAL_WEIGHT: u64 = 16 << 20;
/// With this [`weight`] staged for a working topic, the dispatchers wait.
const MAX_STAGED_WEIGHT: u64 = 8 << 20;
/// A topic that has stored nothing for this long is *stalled*. Nobody waits for it.
const STALL_TIME: Duration = Duration::from_secs(2);
/// How much of an overflow one job reads.
const REFILL_BYTES: usize = 4 << 20;
/// The size of a [`Refill`] with more than one message.
const REFILL_PART_BYTES: usize = 128 << 10;
/// How long an integration that keeps up collects messages for one record (docs/decisions/032).
const PACK_TIME: Duration = Duration::from_millis(10);
const RETRY_DELAY: Duration = Duration::from_millis(500);

static FAILURE_LOG: Throttle = Throttle::per_minute();

/// The owner of a partition.
pub(crate) trait Host: Send + Sync {
    fn look<T>(&self, look: impl FnOnce(&Applications, &Groups) -> T) -> T;

    /// Returns `None` if one of the payloads was freed or lost.
    fn load(&self, ids: Vec<PayloadId>) -> BoxFuture<'_, Option<Vec<MessageRef>>>;

    /// Waits until records were applied since this last returned. Cancel safe: yes.
    fn changed(&self) -> BoxFuture<'_, ()>;
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Forward,
    Refill,
    Delete,
}

enum Job {
    Forward(Vec<Staged>),
    Refill { from: u64 },
    Delete,
}

/// The last entry that a job has forwarded, and the [`weight`] of all of them.
type Forwarded = (PayloadId, u64);

/// The forwarding of a queue that has staged entries.
struct Progress {
    /// The last forwarded entry. The state learns of it only through the log.
    last: Option<PayloadId>,
    advanced_at: Instant,
    /// The weight that has built up while the topic was stalled. It shrinks at half the speed of
    /// the topic, so that new messages flow while the topic catches up.
    arrears: u64,
}

/// Decides which jobs to start.
#[derive(Default)]
struct Schedule {
    running: BTreeSet<(TopicId, Kind)>,
    progress: BTreeMap<TopicId, Progress>,
    is_behind: bool,
}

/// Measures the work for entries, in bytes.
fn weight(size: Size) -> u64 {
    size.bytes + 128 * size.messages
}

fn weight_of(entry: &Staged) -> u64 {
    weight(Size { messages: 1, bytes: entry.bytes.into() })
}

impl Schedule {
    fn due(&mut self, state: &Applications, groups: &Groups) -> Vec<(Kind, TopicState, Job)> {
        let mut jobs = Vec::new();
        let mut start = |queue: &Queue, kind, job: &dyn Fn() -> Job| {
            if self.running.insert((queue.id().clone(), kind)) {
                jobs.push((kind, queue.topic(), job()));
            }
        };
        let mut earlier = std::mem::take(&mut self.progress);
        let busy = state.queues().filter(|queue| queue.staged().messages > 0).count() as u64;
        let share = MAX_JOB_WEIGHT.min(MAX_TOTAL_WEIGHT / busy.max(1));
        self.is_behind = false;
        for queue in state.queues() {
            let (staged, mut is_ending) = (weight(queue.staged()), false);
            if let (Name::Group(filter), Some(from)) = (&queue.id().name, queue.next_refill())
                && has_room(groups, filter) == Some(true)
            {
                start(queue, Kind::Refill, &|| Job::Refill { from });
                // Let the refill reach the end of the topic.
                is_ending = keeps_up(groups, filter) && staged < MAX_STAGED_WEIGHT / 2;
            }
            if staged == 0 {
                continue;
            }
            let new = || Progress { last: None, advanced_at: Instant::now(), arrears: staged };
            let mut progress = earlier.remove(queue.id()).unwrap_or_else(new);
            if progress.advanced_at.elapsed() >= STALL_TIME {
                progress.arrears = staged;
            }
            self.is_behind |= staged > MAX_STAGED_WEIGHT + progress.arrears;
            if !is_ending && queue.staged_after(progress.last).next().is_some() {
                start(queue, Kind::Forward, &|| {
                    Job::Forward(next_entries(queue, progress.last, share))
                });
            }
            self.progress.insert(queue.id().clone(), progress);
        }
        state.ended().for_each(|queue| start(queue, Kind::Delete, &|| Job::Delete));
        jobs
    }

    fn finish(&mut self, id: TopicId, kind: Kind, forwarded: Option<Forwarded>) {
        if let Some((progress, (last, weight))) = self.progress.get_mut(&id).zip(forwarded) {
            let arrears = progress.arrears.saturating_sub(weight / 2);
            *progress = Progress { last: Some(last), advanced_at: Instant::now(), arrears };
        }
        self.running.remove(&(id, kind));
    }
}

fn next_entries(queue: &Queue, last: Option<PayloadId>, max_weight: u64) -> Vec<Staged> {
    let mut total = 0;
    let fits = |entry: &&Staged| {
        let has_room = total <= max_weight;
        total += weight_of(entry);
        has_room
    };
    queue.staged_after(last).take_while(fits).cloned().collect()
}

pub(crate) struct Forwarder {
    requests: Requests,
    topics: Arc<dyn Topics>,
    partition: u32,
    is_behind: AtomicBool,
}

impl Forwarder {
    pub(crate) fn new(requests: Requests, topics: Arc<dyn Topics>, partition: u32) -> Self {
        Self { requests, topics, partition, is_behind: AtomicBool::new(false) }
    }

    /// Whether a working topic cannot keep up, so that the dispatchers should wait.
    pub(crate) fn is_behind(&self) -> bool {
        self.is_behind.load(Ordering::Relaxed)
    }

    /// Works until the future is dropped.
    pub(crate) async fn run(&self, host: &impl Host) {
        let mut schedule = Schedule::default();
        let mut jobs = FuturesUnordered::new();
        loop {
            let due = host.look(|state, groups| schedule.due(state, groups));
            self.is_behind.store(schedule.is_behind, Ordering::Relaxed);
            for (kind, topic, job) in due {
                jobs.push(async move {
                    let id = TopicId::of(&topic.queue, topic.incarnation);
                    let forwarded = self.work(host, &id, &topic, job).await;
                    (id, kind, forwarded)
                });
            }
            let count = jobs.len();
            let mut finished = jobs.by_ref().ready_chunks(count.max(1));
            tokio::select! {
                biased;
                Some(finished) = finished.next() => {
                    for (id, kind, forwarded) in finished {
                        schedule.finish(id, kind, forwarded);
                    }
                }
                () = host.changed() => {}
                () = sleep(RETRY_DELAY), if schedule.is_behind => {}
            }
        }
    }

    async fn work(
        &self,
        host: &impl Host,
        id: &TopicId,
        topic: &TopicState,
        job: Job,
    ) -> Option<Forwarded> {
        let result = match job {
            Job::Forward(staged) => self.forward(host, id, topic, &staged).await,
            Job::Refill { from } => self.refill(id, topic, from).await.map(|()| None),
            Job::Delete => self.delete(id, topic).await.map(|()| None),
        };
        if let Err(error) = &result {
            // A fenced queue is about to be removed.
            if !matches!(error, StorageError::Fenced) && FAILURE_LOG.ready().is_some() {
                tracing::warn!(queue = %topic.queue, %error, "cannot use the Kafka topic of a queue; will retry");
            }
            sleep(RETRY_DELAY).await;
        }
        result.ok().flatten()
    }

    async fn forward(
        &self,
        host: &impl Host,
        id: &TopicId,
        topic: &TopicState,
        staged: &[Staged],
    ) -> Result<Option<Forwarded>, StorageError> {
        let Some(messages) = host.load(staged.iter().map(|entry| entry.payload).collect()).await
        else {
            return self.wait_until_applied(id).await.map(|()| None);
        };
        let entries: Vec<_> = staged.iter().zip(messages).map(topic_entry).collect();
        let Stored { entries, are_rejected, follows_loss, end } =
            self.topics.append(topic, &entries).await?;
        if follows_loss {
            self.requests.control().report_damage(Topic::Payload.partition(self.partition));
        }
        let done = &staged[..entries];
        let through = done.last().map(|entry| entry.payload);
        self.send(&ApplicationOp::Forwarded { topic: id.clone(), through, are_rejected, end });
        let weight = done.iter().map(weight_of).sum();
        if topic.queue.is_integration() && weight < MAX_JOB_WEIGHT / 4 {
            sleep(PACK_TIME).await;
        }
        Ok(through.map(|last| (last, weight)))
    }

    async fn refill(
        &self,
        id: &TopicId,
        topic: &TopicState,
        from: u64,
    ) -> Result<(), StorageError> {
        let page = self.topics.read(topic, REFILL_BYTES).await?;
        if page.removed > 0 {
            FullQueue::ApplicationGroup.warn(sluice_storage::without_part(id.name.as_str()));
        }
        for page in refills(from, page) {
            let refill = ApplicationOp::Refill { topic: id.clone(), page };
            self.requests.send_large(self.partition, &refill).await?;
        }
        self.wait_until_applied(id).await
    }

    async fn delete(&self, id: &TopicId, topic: &TopicState) -> Result<(), StorageError> {
        let messages = self.topics.count(topic).await?;
        self.topics.delete(topic).await?;
        self.send(&ApplicationOp::Deleted { topic: id.clone(), messages });
        self.wait_until_applied(id).await
    }

    fn send(&self, op: &ApplicationOp) {
        self.requests.send(self.partition, op);
    }

    /// Waits until the state has this node's earlier changes, so that a job is not started again.
    async fn wait_until_applied(&self, id: &TopicId) -> Result<(), StorageError> {
        let question = ApplicationOp::Inspect { name: id.name.clone() };
        self.requests.ask::<Option<Status>>(self.partition, &question).await.map(drop)
    }
}

/// Splits the messages of a page from the record `from` on into parts that fit into the queue log.
fn refills(mut from: u64, page: TopicPage) -> Vec<Refill> {
    let (mut parts, mut messages, mut bytes) = (Vec::new(), Vec::new(), 0);
    for (read, _) in page.messages.into_iter().filter(move |(read, _)| read.seq >= from) {
        let size = read.message.batch().body().len();
        if bytes > 0 && bytes + size > REFILL_PART_BYTES {
            let messages = std::mem::take(&mut messages);
            parts.push(Refill { from, messages, next: read.seq, page_end: None });
            (from, bytes) = (read.seq, 0);
        }
        bytes += size;
        messages.push(StoredMessage(read.message));
    }
    let TopicPage { delivery, last_source, next, removed, .. } = page;
    let forwarded = last_source.filter(|source| source.incarnation == FORWARDED);
    let through =
        forwarded.map(|source| PayloadId::new(source.position.offset, source.index.into()));
    parts.push(Refill {
        from,
        messages,
        next,
        page_end: Some(PageEnd { delivery, through, removed }),
    });
    parts
}

/// The name of the payload is the entry's source: it rises, and all owners agree on it.
fn topic_entry((staged, message): (&Staged, MessageRef)) -> QueueEntry {
    let position = Position { partition: 0, offset: staged.payload.position() };
    QueueEntry {
        source: SourceId { incarnation: FORWARDED, position, index: staged.payload.index() as u32 },
        delivery: staged.delivery,
        subscription_ids: Arc::from(&*staged.subscription_ids),
        expires_at_ms: message.expires_at_ms(),
        group: None,
        message,
    }
}

#[cfg(test)]
mod tests {
    use sluice_mqtt::{Delivery, QoS};
    use sluice_storage::{LogOffset, QueueKey, QueuedMessage};
    use sluice_storage_testing::contract::{FIRST, batch_of, text};

    use super::*;

    /// The records `1..next`. Two fit into a [`Refill`].
    fn page(next: u64) -> TopicPage {
        let read = |seq| QueuedMessage {
            seq,
            message: MessageRef::new(batch_of("p", &[&format!("{seq:50000}")], None), 0),
            delivery: Delivery { qos: QoS::ExactlyOnce, retain: false },
            subscription_ids: Arc::default(),
            expires_at_ms: None,
            group: None,
            has_pubrec: false,
        };
        let messages = (1..next).map(|seq| (read(seq), None)).collect();
        TopicPage { messages, delivery: vec![next as u8], next, ..TopicPage::default() }
    }

    /// SHR-4: the first owner is suspended inside a page, and later sends the rest.
    #[test]
    fn two_owners_move_each_message_of_an_overflow_once() {
        let id = TopicId::of(&QueueKey::ApplicationGroup("$share/g/t".into()), FIRST);
        let mut queue = Queue::new(id, LogOffset::ZERO);
        let (first, second) = (refills(1, page(6)), refills(3, page(9)));
        let log = [&first[..1], &second[..2], &first[1..], &second[..]].into_iter().flatten();
        let moved = log.filter(|part| queue.accept(part)).flat_map(|part| &part.messages);
        let moved: String = moved.map(|message| text(&message.0).trim().to_owned()).collect();
        assert_eq!((&*moved, queue.topic().delivery), ("12345678", vec![9]));
    }
}
