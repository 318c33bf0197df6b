//! Remembers the answers of the topic service, and lets equal questions share one request.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use super::endpoint::Answer;
use crate::expiring_cache::ExpiringCache;

const MAX_ANSWERS: usize = 100_000;

/// A digest of the values that a request contains.
pub(super) type Key = [u8; 32];

type Outcome = Arc<OnceCell<Result<Answer, String>>>;

pub(super) struct AnswerCache {
    answers: ExpiringCache<Key, Answer>,
    in_flight: Mutex<HashMap<Key, Outcome, ahash::RandomState>>,
}

/// One caller's share in a request. It is `None` only while it is dropped.
struct Share<'a>(&'a AnswerCache, Key, Option<Outcome>);

impl AnswerCache {
    pub(super) fn new(ttl: Duration) -> Self {
        Self { answers: ExpiringCache::new(ttl, MAX_ANSWERS), in_flight: Mutex::default() }
    }

    pub(super) fn get(&self, key: &Key) -> Option<Answer> {
        self.answers.get(key)
    }

    /// Failures are shared, but not cached. Cancel safe: yes, another caller then sends the request.
    pub(super) async fn get_or_ask(
        &self,
        key: Key,
        request: impl Future<Output = Result<Answer, String>>,
    ) -> Result<Answer, String> {
        let mut share = Share(self, key, None);
        let outcome = share.2.insert(Arc::clone(self.in_flight.lock().entry(key).or_default()));
        let ask = async {
            match self.get(&key) {
                Some(answer) => Ok(answer),
                None => request.await.inspect(|answer| self.insert(key, *answer)),
            }
        };
        outcome.get_or_init(|| ask).await.clone()
    }

    fn insert(&self, key: Key, answer: Answer) {
        self.answers.insert(key, answer, Instant::now(), 1);
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        let mut in_flight = self.0.in_flight.lock();
        self.2 = None;
        if in_flight.get(&self.1).is_some_and(|it| it.initialized() || Arc::strong_count(it) == 1) {
            in_flight.remove(&self.1);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures_util::poll;

    use super::*;

    fn key(number: usize) -> Key {
        let mut key = Key::default();
        key[..8].copy_from_slice(&(number as u64).to_be_bytes());
        key
    }

    #[tokio::test(start_paused = true)]
    async fn the_cache_is_limited_and_expires() {
        let (cache, count) = (AnswerCache::new(Duration::from_secs(1)), MAX_ANSWERS);
        (0..=count).for_each(|number| cache.insert(key(number), Answer::Allow));
        let known = || (0..=count).filter(|number| cache.get(&key(*number)).is_some()).count();
        assert_eq!((known(), cache.get(&key(0))), (MAX_ANSWERS, None));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(known(), 0);
    }

    #[tokio::test]
    async fn another_caller_takes_over_a_cancelled_request() {
        let cache = AnswerCache::new(Duration::ZERO);
        let mut first = Box::pin(cache.get_or_ask(key(0), pending()));
        let mut second = Box::pin(cache.get_or_ask(key(0), ready(Ok(Answer::Deny))));
        let mut alone = Box::pin(cache.get_or_ask(key(1), pending()));
        assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
        assert!(poll!(&mut alone).is_pending());
        drop((first, alone));
        assert_eq!(second.await, Ok(Answer::Deny));
        assert!(cache.in_flight.lock().is_empty());
    }
}
