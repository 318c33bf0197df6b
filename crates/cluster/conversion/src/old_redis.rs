//! Reads, freezes and deletes the queues in Redis.

use std::collections::VecDeque;

use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use redis::{Cmd, FromRedisValue, cmd};
use sluice_storage::{Incarnation, LogIncarnation, QueueKey, QueuedMessage, StorageError};
use sluice_storage_cluster::Redis;
use sluice_telemetry::fail_point;

use crate::format_1::entry::EntryDecoder;
use crate::format_1::keys::QueueKeys;
use crate::format_1::queue::OldState;

const VERSION: u8 = 1;
/// Old nodes neither read nor change a queue with this version, so a suspended one cannot deliver
/// its messages a second time.
const FROZEN: u8 = 2;
const CONCURRENT_QUEUES: usize = 32;
const PAGE_ENTRIES: usize = 256;
const PAGE_BYTES: usize = 256 << 10;

/// A full Redis refuses SETRANGE, unless the script has already run a command such as DEL.
const FREEZE: &str = "
local state = redis.call('GET', KEYS[1])
if state and string.sub(state, 1, 1) == ARGV[1] then
  redis.call('DEL', KEYS[4])
  redis.call('SETRANGE', KEYS[1], 0, ARGV[2])
end
return state";

/// Takes the state, the list's first sequence number, a size, and sequence numbers. Returns nil if
/// the state has changed, as after a failover.
const READ_PAGE: &str = "
if redis.call('GETRANGE', KEYS[1], 1, -1) ~= ARGV[1] then return false end
local page, space = {}, tonumber(ARGV[3])
for at = 4, #ARGV do
  local index, entry = ARGV[at] - ARGV[2]
  if index < 0 then entry = redis.call('HGET', KEYS[3], ARGV[at])
  else entry = redis.call('LINDEX', KEYS[2], index) end
  page[at - 3], space = entry, space - #(entry or '')
  if space <= 0 then break end
end
return page";

#[derive(Clone, Copy)]
pub(crate) enum Access {
    Read,
    Freeze,
}

#[derive(Clone, Copy)]
pub(crate) struct OldRedis<'a> {
    redis: &'a Redis,
    log: LogIncarnation,
}

/// The unacknowledged entries of a queue.
pub(crate) struct Entries<'a> {
    keys: Keys<'a>,
    stored_state: Vec<u8>,
    first_listed: u64,
    unread: VecDeque<u64>,
    page: VecDeque<QueuedMessage>,
    evicted: u64,
}

struct Keys<'a> {
    redis: &'a Redis,
    names: [String; 4],
    identity: Vec<u8>,
}

impl<'a> OldRedis<'a> {
    pub(crate) fn new(redis: &'a Redis, log: LogIncarnation) -> Self {
        Self { redis, log }
    }

    /// A queue that is missing, or has another incarnation, is empty.
    pub(crate) fn open_all(
        self,
        queues: impl Iterator<Item = (QueueKey, Incarnation)>,
        access: Access,
    ) -> impl Stream<Item = Result<(QueueKey, OldState, Entries<'a>), StorageError>> {
        // Each chunk completes first. A request would time out while the caller does not poll.
        let open = move |(queue, incarnation)| self.open(queue, incarnation, access);
        let chunks = stream::iter(queues.map(open)).chunks(CONCURRENT_QUEUES);
        chunks.then(futures_util::future::join_all).flat_map(stream::iter)
    }

    async fn open(
        self,
        queue: QueueKey,
        incarnation: Incarnation,
        access: Access,
    ) -> Result<(QueueKey, OldState, Entries<'a>), StorageError> {
        let keys = self.keys(&queue);
        let stored: Vec<u8> = match access {
            Access::Read => keys.run(cmd("GET").arg(&keys.names[0])).await?,
            Access::Freeze => keys.run(keys.script(FREEZE).arg(&[VERSION]).arg(&[FROZEN])).await?,
        };
        let fields = stored.get(1..).unwrap_or_default();
        let state = match stored.first().copied() {
            None => Ok(OldState::empty(incarnation)),
            Some(VERSION | FROZEN) if queue.is_application() => {
                OldState::of_topic(fields, &keys.identity)
            }
            Some(VERSION | FROZEN) => OldState::of_list(fields, &keys.identity, self.log),
            Some(version) => Err(StorageError::Damaged(format!("unknown version {version}"))),
        };
        let mut state = state.map_err(|error| keys.damaged(&error))?;
        if state.queue.incarnation != incarnation {
            state = OldState::empty(incarnation);
        }
        let mut spilled: Vec<u64> = match state.spilled {
            0 => Vec::new(),
            _ => keys.run(cmd("HKEYS").arg(&keys.names[2])).await?,
        };
        spilled.sort_unstable();
        let mut entries = Entries {
            keys,
            stored_state: fields.to_vec(),
            first_listed: state.listed.start,
            evicted: u64::from(state.spilled).saturating_sub(spilled.len() as u64),
            unread: spilled.into_iter().chain(state.listed.clone()).collect(),
            page: VecDeque::new(),
        };
        entries.fill_page().await?;
        Ok((queue, state, entries))
    }

    pub(crate) async fn delete_all(
        self,
        queues: impl Iterator<Item = QueueKey>,
    ) -> Result<(), StorageError> {
        let delete = |queue| async move {
            let keys = self.keys(&queue);
            keys.run::<()>(cmd("UNLINK").arg(&keys.names)).await?;
            fail_point::hit("conversion.deleting");
            Ok(())
        };
        stream::iter(queues.map(Ok)).try_for_each_concurrent(CONCURRENT_QUEUES, delete).await
    }

    /// The console would otherwise show the old nodes as failed.
    pub(crate) async fn delete_node_reports(self) -> Result<(), StorageError> {
        let key = format!("{}{{sluice}}nodes", self.redis.settings().prefix);
        self.redis.query(&key, redis::pipe().del(&key).ignore()).await
    }

    fn keys(self, queue: &QueueKey) -> Keys<'a> {
        let keys = QueueKeys::new(queue);
        let names = keys.names(&self.redis.settings().prefix);
        Keys { redis: self.redis, names, identity: keys.identity }
    }
}

impl Entries<'_> {
    pub(crate) async fn next(&mut self) -> Result<Option<QueuedMessage>, StorageError> {
        self.fill_page().await?;
        Ok(self.page.pop_front())
    }

    /// The number of entries so far that the state lists, but Redis no longer has.
    pub(crate) fn evicted(&self) -> u64 {
        self.evicted
    }

    async fn fill_page(&mut self) -> Result<(), StorageError> {
        let mut decoder = EntryDecoder::default();
        while self.page.is_empty() && !self.unread.is_empty() {
            let seqs: Vec<u64> = self.unread.iter().take(PAGE_ENTRIES).copied().collect();
            let mut read = self.keys.script(READ_PAGE);
            read.arg(&self.stored_state).arg(self.first_listed).arg(PAGE_BYTES).arg(seqs);
            let Some(page): Option<Vec<Option<Vec<u8>>>> = self.keys.run(&read).await? else {
                return Err(StorageError::Unavailable("a queue changed while it was read".into()));
            };
            for (seq, entry) in self.unread.drain(..page.len()).zip(page) {
                self.evicted += u64::from(entry.is_none());
                if let Some(entry) = entry.filter(|entry| !entry.is_empty()) {
                    let entry = decoder.decode(seq, &entry);
                    self.page.push_back(entry.map_err(|error| self.keys.damaged(&error))?);
                }
            }
        }
        Ok(())
    }
}

impl Keys<'_> {
    fn script(&self, source: &str) -> Cmd {
        let mut command = cmd("EVAL");
        command.arg(source).arg(self.names.len()).arg(&self.names);
        command
    }

    async fn run<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, StorageError> {
        let (reply,) =
            self.redis.query(&self.names[0], redis::pipe().add_command(command.clone())).await?;
        Ok(reply)
    }

    fn damaged(&self, error: &StorageError) -> StorageError {
        StorageError::Damaged(format!(
            "cannot convert a queue ({error}); to give up its messages, delete the Redis key {}",
            self.names[0]
        ))
    }
}
