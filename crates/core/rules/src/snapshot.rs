//! The kinds of rules, and a snapshot of all their lists.

use std::sync::Arc;

use serde_json::Value;

use crate::auto_subscribe::{self, AutoSubscription};
use crate::list::RuleError;
use crate::rewrite::Rewrites;
use crate::sender::SenderTopics;
use crate::streams::{self, Stream};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Rewrite,
    Sender,
    Streams,
    AutoSubscribe,
}

impl Kind {
    pub const ALL: [Self; 4] = [Self::Rewrite, Self::Sender, Self::Streams, Self::AutoSubscribe];

    /// The name in the REST API, and in the key of the stored row.
    pub fn name(self) -> &'static str {
        match self {
            Self::Rewrite => "rewrite",
            Self::Sender => "sender",
            Self::Streams => "streams",
            Self::AutoSubscribe => "auto-subscribe",
        }
    }

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }

    pub(crate) fn max_rules(self) -> usize {
        match self {
            Self::Rewrite | Self::Sender | Self::Streams => 1000,
            // Each of these rules costs a subscription for every client.
            Self::AutoSubscribe => 100,
        }
    }
}

/// All rules at one moment.
#[derive(Clone, Debug, Default)]
pub struct Rules {
    version: u32,
    lists: [Arc<Vec<Value>>; Kind::ALL.len()],
    rewrites: Arc<Rewrites>,
    sender: Arc<SenderTopics>,
    streams: Arc<Vec<Stream>>,
    auto_subscriptions: Arc<Vec<AutoSubscription>>,
}

impl Rules {
    /// Returns a copy in which one list is replaced.
    pub fn with(&self, kind: Kind, list: Vec<Value>) -> Result<Self, RuleError> {
        let mut new = Self { version: self.version.wrapping_add(1).max(1), ..self.clone() };
        match kind {
            Kind::Rewrite => new.rewrites = Arc::new(Rewrites::read(&list)?),
            Kind::Sender => new.sender = Arc::new(SenderTopics::read(&list)?),
            Kind::Streams => new.streams = Arc::new(streams::read(&list)?),
            Kind::AutoSubscribe => new.auto_subscriptions = Arc::new(auto_subscribe::read(&list)?),
        }
        new.lists[kind as usize] = Arc::new(list);
        Ok(new)
    }

    /// A list as it was saved.
    pub fn list(&self, kind: Kind) -> &[Value] {
        &self.lists[kind as usize]
    }

    pub fn rewrites(&self) -> &Rewrites {
        &self.rewrites
    }

    pub fn sender(&self) -> &SenderTopics {
        &self.sender
    }

    pub fn streams(&self) -> &[Stream] {
        &self.streams
    }

    pub fn auto_subscriptions(&self) -> &[AutoSubscription] {
        &self.auto_subscriptions
    }

    /// Distinguishes this snapshot from earlier ones. 0 if no rule can change a published message.
    pub fn publish_version(&self) -> u32 {
        if self.rewrites.affect_topics() || !self.sender.is_empty() { self.version } else { 0 }
    }
}
