//! The logs of a cluster, and the partition of each client and queue.

use std::fmt;

use serde::{Deserialize, Serialize};
use sluice_storage::cluster::hash_name;
use sluice_storage::{QueueKey, split_part};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Topic {
    /// Membership, table rows, and the locations of checkpoints.
    Control,
    /// What clients publish.
    Publish,
    /// Retained messages, in one order.
    Retained,
    /// All changes to queues.
    Queue,
    /// Messages and replies for one node.
    Downlink,
    /// The saved states of workers.
    Checkpoint,
    /// Messages that are still queued when their part of the queue log is deleted. This topic is
    /// compacted: a record stays until a later one has the same key.
    Payload,
    /// What a reader of past messages needs beside the other logs.
    History,
}

impl Topic {
    pub const ALL: [Self; 8] = [
        Self::Control,
        Self::Publish,
        Self::Retained,
        Self::Queue,
        Self::Downlink,
        Self::Checkpoint,
        Self::Payload,
        Self::History,
    ];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Control => "control",
            Self::Publish => "publish",
            Self::Retained => "retained",
            Self::Queue => "queue",
            Self::Downlink => "downlink",
            Self::Checkpoint => "checkpoint",
            Self::Payload => "payload",
            Self::History => "history",
        }
    }

    pub const fn partition(self, partition: u32) -> LogId {
        LogId { topic: self, partition }
    }
}

/// One partition of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogId {
    pub topic: Topic,
    pub partition: u32,
}

impl LogId {
    pub const CONTROL: Self = Topic::Control.partition(0);
    pub const RETAINED: Self = Topic::Retained.partition(0);
    pub const BOOKMARKS: Self = Topic::History.partition(0);
    pub const ROW_CHANGES: Self = Topic::History.partition(1);
    pub const JOURNAL: Self = Topic::History.partition(2);

    /// Where the dispatcher of a publish partition notes its Wills, and the messages that it skips.
    pub const fn rulings(publish_partition: u32) -> Self {
        Topic::History.partition(3 + publish_partition)
    }
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.topic.name(), self.partition)
    }
}

/// The numbers of partitions, which are at least 1. They do not change while a node runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    pub publish: u32,
    pub queue: u32,
}

impl Layout {
    pub fn partitions(self, topic: Topic) -> u32 {
        match topic {
            Topic::Control | Topic::Retained => 1,
            Topic::Publish => self.publish,
            Topic::Queue | Topic::Payload => self.queue,
            Topic::Downlink => self.publish + self.queue,
            Topic::Checkpoint => 1 + self.queue + self.publish,
            Topic::History => LogId::rulings(self.publish).partition,
        }
    }

    pub fn logs(self, topic: Topic) -> impl Iterator<Item = LogId> {
        (0..self.partitions(topic)).map(move |partition| topic.partition(partition))
    }

    /// The logs that have a worker: a dispatcher or a queue owner.
    pub fn worked_logs(self) -> impl Iterator<Item = LogId> {
        [Topic::Retained, Topic::Queue, Topic::Publish].into_iter().flat_map(move |t| self.logs(t))
    }

    /// Where the worker of a log saves its state. `None` if the log has no worker.
    pub fn checkpoint_log(self, log: LogId) -> Option<LogId> {
        let index = self.worked_logs().position(|worked| worked == log)?;
        Some(Topic::Checkpoint.partition(index as u32))
    }

    pub fn publish_log(self, client_id: &str) -> LogId {
        Topic::Publish.partition((hash_name(client_id) % u64::from(self.publish)) as u32)
    }

    /// Queues with the same name share a partition, whatever their kind.
    pub fn queue_log(self, queue: &QueueKey) -> LogId {
        self.queue_log_of_name(queue.name())
    }

    /// `name` is a client ID, or the name of a group or of its part.
    pub fn queue_log_of_name(self, name: &str) -> LogId {
        let (name, offset) = split_part(name).unwrap_or((name, 0));
        let first = (hash_name(name) % u64::from(self.queue)) as u32;
        Topic::Queue.partition((first + offset % self.queue) % self.queue)
    }

    /// Whether a cluster can change to `later`. A queue partition can only be split evenly.
    pub fn can_grow_to(self, later: Self) -> bool {
        later.publish >= self.publish && later.queue.is_multiple_of(self.queue)
    }

    /// The log of this layout that has all queues of a [later](Self::can_grow_to) layout's log.
    pub fn parent_of(self, queue_log: LogId) -> LogId {
        Topic::Queue.partition(queue_log.partition % self.queue)
    }
}
