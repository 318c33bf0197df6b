//! The births in the queue of an integration, for a backlog that the history does not cover. The
//! queue keeps the messages that were sent, so a new worker can read them again.

use std::collections::HashMap;
use std::sync::Arc;

use sluice_mqtt::{TopicFilter, matches};
use sluice_storage::{
    Incarnation, IntegrationQueues, MessageKind, MessageRef, QueueKey, QueuedMessage, StorageError,
};

use super::moment::{Moment, Question, hash, holder};
use crate::cache::{FairCache, FairKey};
use crate::sparkplug::Topic;

const PAGE_MESSAGES: usize = 20_000;
const PAGE_BYTES: usize = 4 << 20;

pub struct QueuedBirths {
    queues: Arc<dyn IntegrationQueues>,
    queue: (QueueKey, Incarnation),
    filters: Vec<TopicFilter>,
    /// The newest births up to `read_seq` and their sequence numbers.
    births: FairCache<(u64, MessageRef)>,
    /// `None` until a birth is needed. From then on, this follows the worker.
    read_seq: Option<u64>,
}

impl QueuedBirths {
    pub fn new(
        queues: Arc<dyn IntegrationQueues>,
        queue: (QueueKey, Incarnation),
        filters: Vec<TopicFilter>,
    ) -> Self {
        Self { queues, queue, filters, births: FairCache::new(), read_seq: None }
    }

    /// Answers the open questions about the worker's next page.
    pub(crate) async fn find(
        &mut self,
        page: &[QueuedMessage],
        questions: &mut [Question],
    ) -> Result<(), StorageError> {
        let is_queued = |topic: &str| self.filters.iter().any(|it| matches(it.plain(), topic));
        let open = questions.iter_mut().filter(|it| it.birth.is_none() && is_queued(&it.topics[0]));
        let open: Vec<_> = open.collect();
        if open.is_empty() {
            return Ok(());
        }
        if self.read_seq.is_none() {
            self.read_up_to(page[0].seq).await?;
        }
        // A full queue drops its oldest messages, also unread ones. None follows a birth it still has.
        let has_any = open.iter().any(|it| self.births.get(&key_of(&it.topics[0])).is_some());
        let oldest = if has_any { self.read(0, 1).await?.pop() } else { None };
        let oldest_seq = oldest.map_or(u64::MAX, |oldest| oldest.seq);
        let (mut on_page, mut passed) = (HashMap::new(), 0);
        for question in open {
            on_page.extend(births(&page[passed..question.index]));
            passed = question.index;
            let [own, node] = question.topics.each_ref().map(|topic| {
                let key = key_of(topic);
                let earlier = || self.births.get(&key).filter(|(seq, _)| *seq >= oldest_seq);
                on_page.get(&key).cloned().or_else(earlier)
            });
            let own = own.filter(|(seq, _)| node.is_none_or(|(node_seq, _)| node_seq <= *seq));
            // The birth of a later connection is missing if the filters were different at that time.
            let publisher = question.message.batch().publisher();
            question.birth =
                own.map(|(_, birth)| birth).filter(|birth| birth.batch().publisher() == publisher);
        }
        Ok(())
    }

    /// Must see all messages that the worker takes.
    pub(crate) fn follow(&mut self, taken: &[QueuedMessage]) {
        let Some((read_seq, last)) = self.read_seq.as_mut().zip(taken.last()) else { return };
        *read_seq = last.seq;
        for (key, (seq, birth)) in births(taken) {
            let bytes = birth.batch().memory();
            let is_late_duplicate = self.births.get(&key).is_some_and(|(_, known)| {
                known.batch().publisher().client_id == birth.batch().publisher().client_id
                    && Moment::of(&birth, None).precedes(&Moment::of(&known, None))
            });
            if !is_late_duplicate {
                self.births.insert(key, (seq, birth), bytes);
            }
        }
    }

    async fn read_up_to(&mut self, end_seq: u64) -> Result<(), StorageError> {
        loop {
            let after = *self.read_seq.get_or_insert(0);
            let page = self.read(after, PAGE_MESSAGES).await?;
            if page.is_empty() {
                // The unread part can hide a birth.
                self.births = FairCache::new();
            }
            self.follow(&page[..page.partition_point(|queued| queued.seq < end_seq)]);
            if page.last().is_none_or(|last| last.seq >= end_seq) {
                return Ok(());
            }
            tokio::task::yield_now().await;
        }
    }

    async fn read(&self, after: u64, max: usize) -> Result<Vec<QueuedMessage>, StorageError> {
        let (key, incarnation) = &self.queue;
        match self.queues.read_again(key, *incarnation, after, max, PAGE_BYTES).await {
            // Damage among the sent messages must not stop the integration.
            Err(StorageError::Damaged(_)) => Ok(Vec::new()),
            page => Ok(page?.messages),
        }
    }
}

fn births(messages: &[QueuedMessage]) -> impl Iterator<Item = (FairKey, (u64, MessageRef))> {
    messages.iter().filter_map(|QueuedMessage { seq, message, .. }| {
        let topic = message.view().topic;
        // A restored backup can have a blank in the place of a birth.
        let is_blank = message.view().kind == MessageKind::Release;
        (Topic::parse(topic)?.is_birth() && !is_blank)
            .then(|| (key_of(topic), (*seq, message.detached())))
    })
}

fn key_of(topic: &str) -> FairKey {
    (holder(topic), hash(topic))
}
