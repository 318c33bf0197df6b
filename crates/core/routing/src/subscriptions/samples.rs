//! The topics of messages that a subscriber may miss although it is subscribed, until monitoring
//! collects them. Once a sample is full, a further message costs one atomic read.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

/// A message with more recipients is a broadcast, and devices may well sleep through it.
pub const FEW_RECIPIENTS: usize = 4;
const MAX_NOTES: usize = 2048;
const MAX_TOPIC_BYTES: usize = 512;

#[derive(Debug, Default)]
pub struct Samples {
    /// The topic of each copy that the session of an offline client does not queue, without
    /// broadcasts and retained messages.
    pub offline: Sample<1>,
    /// The old and the new topic of each rewritten message.
    pub rewritten: Sample<2>,
}

/// The first notes since the last collection.
#[derive(Debug, Default)]
pub struct Sample<const TOPICS: usize> {
    is_full: AtomicBool,
    notes: Mutex<Vec<[Box<str>; TOPICS]>>,
}

impl<const TOPICS: usize> Sample<TOPICS> {
    pub fn note(&self, topics: [&str; TOPICS]) {
        if !self.is_full.load(Ordering::Relaxed)
            && topics.iter().all(|topic| topic.len() <= MAX_TOPIC_BYTES)
        {
            let mut notes = self.notes.lock();
            notes.push(topics.map(Box::from));
            self.is_full.store(notes.len() >= MAX_NOTES, Ordering::Relaxed);
        }
    }

    /// Returns how often each note was made.
    pub fn take(&self) -> HashMap<[Box<str>; TOPICS], u64> {
        let notes = std::mem::take(&mut *self.notes.lock());
        self.is_full.store(false, Ordering::Relaxed);
        let mut counts = HashMap::new();
        notes.into_iter().for_each(|topics| *counts.entry(topics).or_default() += 1);
        counts
    }
}
