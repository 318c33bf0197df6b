//! Remembers the answers of a login service or database for a limited time.

use std::hash::Hash;
use std::time::Duration;

use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A full cache drops its oldest answers. A hit does not protect an answer, because it would still
/// be the first to expire.
pub(crate) struct ExpiringCache<K, V> {
    ttl: Duration,
    max_size: usize,
    state: Mutex<State<K, V>>,
}

struct State<K, V> {
    answers: LruCache<K, Answer<V>, ahash::RandomState>,
    size: usize,
}

struct Answer<V> {
    value: V,
    asked: Instant,
    size: usize,
}

impl<K: Eq + Hash, V: Clone> ExpiringCache<K, V> {
    /// The caller chooses the unit of sizes, such as bytes or entries. A `ttl` of zero disables the
    /// cache.
    pub(crate) fn new(ttl: Duration, max_size: usize) -> Self {
        let answers = LruCache::unbounded_with_hasher(ahash::RandomState::new());
        Self { ttl, max_size, state: Mutex::new(State { answers, size: 0 }) }
    }

    pub(crate) fn get(&self, key: &K) -> Option<V> {
        let state = self.state.lock();
        let answer = state.answers.peek(key).filter(|answer| answer.asked.elapsed() < self.ttl)?;
        Some(answer.value.clone())
    }

    /// The answer's age counts from `asked`. It does not replace the answer to a later question.
    pub(crate) fn insert(&self, key: K, value: V, asked: Instant, size: usize) {
        let mut state = self.state.lock();
        if self.ttl.is_zero() || state.answers.peek(&key).is_some_and(|old| old.asked > asked) {
            return;
        }
        let replaced = state.answers.put(key, Answer { value, asked, size });
        state.size += size;
        state.size -= replaced.map_or(0, |old| old.size);
        while state.size > self.max_size
            && let Some((_, oldest)) = state.answers.pop_lru()
        {
            state.size -= oldest.size;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn answers_are_limited_in_age_and_in_size() {
        let cache = ExpiringCache::new(TTL, 10);
        let add = |key: u8| cache.insert(key, 'a', Instant::now(), 4);
        let cached = || [0, 1, 2].map(|key| cache.get(&key).is_some());
        [0, 1, 1].into_iter().for_each(add);
        assert_eq!(cached(), [true, true, false]);
        add(2);
        assert_eq!(cached(), [false, true, true]);
        tokio::time::advance(TTL).await;
        assert_eq!(cached(), [false; 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_answer_does_not_replace_a_newer_one() {
        let (cache, earlier) = (ExpiringCache::new(TTL, 10), Instant::now());
        tokio::time::advance(TTL / 2).await;
        cache.insert('k', "deny", Instant::now(), 1);
        cache.insert('k', "allow", earlier, 1);
        assert_eq!(cache.get(&'k'), Some("deny"));
    }
}
