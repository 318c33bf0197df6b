//! Remembers the answers of the topic service, and lets equal questions share one request.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use super::endpoint::Answer;

/// The cache holds two generations of this size. When the newer one is full, the older one goes.
const GENERATION_ENTRIES: usize = 50_000;

/// A digest of the values that a request contains.
pub(super) type Key = [u8; 32];

type ByKey<T> = HashMap<Key, T, ahash::RandomState>;
type Outcome = Arc<OnceCell<Result<Answer, String>>>;

pub(super) struct AnswerCache {
    ttl: Duration,
    /// The newer one comes first. Each answer has its time of expiry.
    generations: Mutex<[ByKey<(Instant, Answer)>; 2]>,
    in_flight: Mutex<ByKey<Outcome>>,
}

/// One caller's share in a request. It is `None` only while it is dropped.
struct Share<'a>(&'a AnswerCache, Key, Option<Outcome>);

impl AnswerCache {
    pub(super) fn new(ttl: Duration) -> Self {
        Self { ttl, generations: Mutex::default(), in_flight: Mutex::default() }
    }

    pub(super) fn get(&self, key: &Key) -> Option<Answer> {
        let (expires, answer) = *self.generations.lock().iter().find_map(|it| it.get(key))?;
        (Instant::now() < expires).then_some(answer)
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
        if self.ttl.is_zero() {
            return;
        }
        let [newer, older] = &mut *self.generations.lock();
        if newer.len() >= GENERATION_ENTRIES {
            std::mem::swap(newer, older);
            newer.clear();
        }
        newer.insert(key, (Instant::now() + self.ttl, answer));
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
        let (cache, count) = (AnswerCache::new(Duration::from_secs(1)), 2 * GENERATION_ENTRIES);
        (0..=count).for_each(|number| cache.insert(key(number), Answer::Allow));
        let known = || (0..=count).filter(|number| cache.get(&key(*number)).is_some()).count();
        assert_eq!((known(), cache.get(&key(0))), (GENERATION_ENTRIES + 1, None));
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
