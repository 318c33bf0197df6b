//! Recent answers to rules queries.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_databases::Rows;
use sluice_limits::KB;
use tokio::time::Instant;

use super::query::Argument;

/// Memory for cached answers of the database. A full cache is cleared.
const CACHE_BYTES: usize = 16 * 1024 * KB;
/// An estimate of the memory that a value needs in addition to its bytes.
const OVERHEAD_BYTES: usize = 64;

/// The number of a query, and its arguments.
pub(super) type Key = (usize, Vec<Argument>);

pub(super) struct Cache {
    ttl: Duration,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    answers: HashMap<Key, Answer, ahash::RandomState>,
    bytes: usize,
}

struct Answer {
    asked: Instant,
    rows: Arc<Rows>,
    bytes: usize,
}

impl Cache {
    pub(super) fn new(ttl: Duration) -> Self {
        Self { ttl, state: Mutex::default() }
    }

    pub(super) fn get(&self, key: &Key) -> Option<Arc<Rows>> {
        let state = self.state.lock();
        let answer = state.answers.get(key).filter(|answer| answer.asked.elapsed() < self.ttl)?;
        Some(Arc::clone(&answer.rows))
    }

    /// The answer to an earlier query does not replace that to a later one.
    pub(super) fn insert(&self, key: Key, asked: Instant, rows: &Arc<Rows>) {
        if self.ttl.is_zero() {
            return;
        }
        let bytes = size(&key, rows);
        let mut state = self.state.lock();
        match state.answers.get(&key).map(|old| (old.asked, old.bytes)) {
            Some((old_asked, _)) if old_asked > asked => return,
            Some((_, old_bytes)) => state.bytes -= old_bytes,
            None => {}
        }
        if state.bytes + bytes > CACHE_BYTES {
            *state = State::default();
        }
        state.bytes += bytes;
        state.answers.insert(key, Answer { asked, rows: Arc::clone(rows), bytes });
    }
}

fn size((_, arguments): &Key, rows: &Rows) -> usize {
    let arguments = arguments.iter().map(|argument| match argument {
        Argument::Bytes(bytes) => bytes.len(),
        Argument::Null | Argument::Integer(_) => 0,
    });
    let cells = rows.rows.iter().flatten().map(|cell| cell.as_ref().map_or(0, Vec::len));
    let values = arguments.chain(cells).chain(rows.columns.iter().map(String::len));
    values.chain([size_of::<(Key, Answer)>()]).map(|bytes| bytes + OVERHEAD_BYTES).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn answers_are_limited_in_age_and_in_size() {
        let cache = Cache::new(Duration::from_secs(1));
        let cell = Some(vec![0; CACHE_BYTES / 3]);
        let rows = Arc::new(Rows { columns: Vec::new(), rows: vec![vec![cell]] });
        let add = |number| cache.insert((number, Vec::new()), Instant::now(), &rows);
        let cached = || [0, 1, 2].map(|number| cache.get(&(number, Vec::new())).is_some());
        [0, 1, 1].into_iter().for_each(add);
        assert_eq!(cached(), [true, true, false]);
        add(2);
        assert_eq!(cached(), [false, false, true]);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(cached(), [false; 3]);
    }
}
