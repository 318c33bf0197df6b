//! The births in the history.
//!
//! A birth can be hours before its messages, and each page of a search needs it again. So all
//! readers share an index of the newest part of the log, which grows in both directions on demand.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_storage::{
    Batch, Cursor, History, HistoryError, HistoryPolicy, MessageRef, MessageView, PastMessage,
    Seek, Selector, SourceId,
};
use tokio::time::Instant;

use super::moment::{Moment, Question, hash, holder};
use crate::cache::Cache;
use crate::sparkplug::Topic;

/// The index reads back this many births of one [`holder`]. After as many new ones, it starts again.
const MAX_BIRTHS: usize = 50_000;
/// The index reads back this many births in total.
const MAX_OLDER: usize = 3 * MAX_BIRTHS;
/// After this time without a reader, the index starts again instead of catching up.
const MAX_IDLE: Duration = Duration::from_mins(10);
/// How far the log is searched beyond the time of a message.
const DISORDER_MS: u64 = 5000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Answer {
    Birth(SourceId),
    /// No birth in the index precedes the message.
    NoBirth,
    /// The node was born again without this device.
    Ended,
    /// A birth has the same time as the message.
    Unordered,
}

/// All births from `start` to `end`, except the oldest of a holder that has too many.
#[derive(Default)]
struct Index {
    start: Cursor,
    end: Cursor,
    has_oldest: bool,
    /// By the hash of their topic, oldest first.
    births: HashMap<u64, VecDeque<Moment>>,
    /// How many births were read forwards and backwards.
    newer: usize,
    older: usize,
    older_by_holder: HashMap<u64, usize>,
    /// Another policy can reveal births.
    policy: Arc<HistoryPolicy>,
    used_at: Option<Instant>,
}

impl Index {
    fn add(&mut self, births: &[PastMessage], push: fn(&mut VecDeque<Moment>, Moment)) {
        for PastMessage { id, message } in births {
            let list = self.births.entry(hash(message.view().topic));
            push(
                list.or_insert_with(|| VecDeque::with_capacity(1)),
                Moment::of(message, Some(*id)),
            );
        }
    }

    /// `births` begin with the newest.
    fn add_older(&mut self, mut births: Vec<PastMessage>) {
        births.retain(|birth| {
            let count = self.older_by_holder.entry(holder(birth.message.view().topic)).or_default();
            *count += 1;
            *count <= MAX_BIRTHS
        });
        self.older += births.len();
        self.add(&births, VecDeque::push_front);
    }

    fn is_full_for(&self, topic: &str) -> bool {
        self.older >= MAX_OLDER || self.older_by_holder.get(&holder(topic)) >= Some(&MAX_BIRTHS)
    }

    fn answer(&self, topics: &[String; 2], message: &Moment) -> Answer {
        let [(before, after), (node, _)] = topics.each_ref().map(|topic| {
            let Some(births) = self.births.get(&hash(topic.as_str())) else { return (None, None) };
            let next = births.partition_point(|birth| birth.precedes(message));
            (births.range(..next).next_back(), births.get(next))
        });
        if after.is_some_and(|after| !message.precedes(after)) {
            Answer::Unordered
        } else if before.zip(node).is_some_and(|(before, node)| before.precedes(node)) {
            Answer::Ended
        } else {
            before.and_then(|before| before.id).map_or(Answer::NoBirth, Answer::Birth)
        }
    }
}

pub(super) struct PastBirths {
    history: Arc<dyn History>,
    is_birth: Selector,
    index: tokio::sync::Mutex<Index>,
    loaded: Mutex<Cache<SourceId, MessageRef>>,
}

impl PastBirths {
    pub(super) fn new(history: Arc<dyn History>) -> Self {
        let is_birth: Selector = Arc::new(|_, message| {
            // Certificates start with `$`.
            !message.topic.starts_with('$')
                && Topic::parse(message.topic).is_some_and(|topic| topic.is_birth())
        });
        Self { history, is_birth, index: Default::default(), loaded: Mutex::new(Cache::new()) }
    }

    pub(super) async fn find(&self, all: &[&mut Question]) -> Result<Vec<Answer>, HistoryError> {
        if all.is_empty() {
            return Ok(Vec::new());
        }
        self.catch_up().await?;
        let (mut answers, mut unordered) = (Vec::new(), Vec::new());
        for (index, question) in all.iter().enumerate() {
            let answer = self.answer(&question.topics, question.moment).await?;
            if answer == Answer::Unordered && question.moment.id.is_none() {
                let Question { message, .. } = &**question;
                unordered.push((index, fingerprint(message.batch(), &message.view())));
            }
            answers.push(answer);
        }
        let ids = self.locate(unordered.iter().map(|(_, print)| *print).collect()).await?;
        for (index, print) in unordered {
            let Question { topics, moment, .. } = &*all[index];
            let Some(&[first, last]) = ids.get(&print) else { continue };
            let answer = self.answer(topics, moment.with_id(first)).await?;
            if answer == self.answer(topics, moment.with_id(last)).await? {
                answers[index] = answer;
            }
        }
        Ok(answers)
    }

    /// Adds the memory that this takes to `bytes`.
    pub(super) async fn load(
        &self,
        id: SourceId,
        bytes: &mut usize,
    ) -> Result<MessageRef, HistoryError> {
        if let Some(birth) = self.loaded.lock().get(&id) {
            return Ok(birth);
        }
        let birth = self.history.message(id).await?.ok_or(HistoryError::Gone)?.message.detached();
        *bytes += birth.batch().memory();
        self.loaded.lock().insert(id, birth.clone(), birth.batch().memory());
        Ok(birth)
    }

    async fn catch_up(&self) -> Result<(), HistoryError> {
        let mut index = self.index.lock().await;
        let (policy, end) = (self.history.policy(), self.history.seek(Seek::End).await?);
        let is_useful =
            index.policy == policy && index.used_at.is_some_and(|at| at.elapsed() < MAX_IDLE);
        let used_at = Some(Instant::now());
        while is_useful && index.newer < MAX_BIRTHS {
            let step = match self.history.read(&index.end, Some(&end), &self.is_birth).await {
                Err(HistoryError::Gone) => break,
                step => step?,
            };
            index.add(&step.messages, VecDeque::push_back);
            index.newer += step.messages.len();
            index.end = step.next;
            if step.is_last {
                index.used_at = used_at;
                return Ok(());
            }
        }
        *index = Index { start: end.clone(), end, policy, used_at, ..Index::default() };
        Ok(())
    }

    /// Reads back as far as necessary. Other readers take turns between the steps.
    async fn answer(&self, topics: &[String; 2], message: Moment) -> Result<Answer, HistoryError> {
        loop {
            let mut index = self.index.lock().await;
            let answer = index.answer(topics, &message);
            if answer != Answer::NoBirth || index.has_oldest || index.is_full_for(&topics[0]) {
                return Ok(answer);
            }
            let step = self.history.read_back(&index.start, None, &self.is_birth).await?;
            index.add_older(step.messages);
            (index.start, index.has_oldest) = (step.next, step.is_last);
        }
    }

    /// A copy in a queue does not know its ID. This finds the first and the last equal message.
    async fn locate(
        &self,
        wanted: HashSet<Fingerprint>,
    ) -> Result<HashMap<Fingerprint, [SourceId; 2]>, HistoryError> {
        let mut ids = HashMap::new();
        let times: HashSet<u64> = wanted.iter().map(|(time_ms, _)| *time_ms).collect();
        let Some((&first_ms, &last_ms)) = times.iter().min().zip(times.iter().max()) else {
            return Ok(ids);
        };
        let select: Selector = Arc::new(move |batch, message| {
            times.contains(&batch.received_at_ms()) && wanted.contains(&fingerprint(batch, message))
        });
        let mut cursor = self.history.seek(Seek::Time(first_ms)).await?;
        let end = self.history.seek(Seek::Time(last_ms + DISORDER_MS)).await?;
        loop {
            let step = self.history.read(&cursor, Some(&end), &select).await?;
            for PastMessage { id, message } in step.messages {
                ids.entry(fingerprint(message.batch(), &message.view())).or_insert([id; 2])[1] = id;
            }
            if step.is_last {
                return Ok(ids);
            }
            cursor = step.next;
        }
    }
}

/// The time of a message, and a hash of its content.
type Fingerprint = (u64, u64);

fn fingerprint(batch: &Batch, message: &MessageView<'_>) -> Fingerprint {
    (batch.received_at_ms(), hash((message.topic, message.payload)))
}
