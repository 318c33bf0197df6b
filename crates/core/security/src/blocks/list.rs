//! Blocks clients by client ID, user name, IP address, or a regular expression for one of them.
//! Blocks are checked before authentication, and also end existing connections.
//!
//! Blocks have global names: a tenant's user name is qualified in the same way as its client IDs.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use regex::Regex;
use serde::{Deserialize, Serialize};
use sluice_storage::{Position, Row, StorageError, Table, TableObserver};
use tokio::sync::Notify;

use crate::credentials::credential::{ENTITY_BYTES, blocklist_regex};
use crate::credentials::database_login::folded;
use crate::json_row::{decode, encode};

/// Blocked clients of type REGEX: each is checked at every CONNECT. Further ones are refused.
const BLOCKED_EXPRESSIONS: usize = 1024;
/// Blocked clients. Further ones are refused.
const BLOCKED_CLIENTS: usize = 1_000_000;

/// How many expired blocks are deleted at a time, which limits the size of the write. The others
/// are deleted the next time.
const MAX_TOMBSTONES_PER_PURGE: usize = 1000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum BlockType {
    ClientId,
    Username,
    IpAddress,
    Regex,
}

/// What a regular expression is compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum MatchTarget {
    ByClientId,
    ByUsername,
    ByIpAddress,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Block {
    pub kind: BlockType,
    pub value: String,
    /// For regular expressions only.
    pub target: Option<MatchTarget>,
    pub description: Option<String>,
    /// If `None`, the block never expires.
    pub expires_at_ms: Option<u64>,
    pub created_ms: u64,
}

impl Block {
    /// Returns why the block is invalid, or `None` if it is valid.
    pub fn invalid_reason(&self) -> Option<String> {
        if self.value.is_empty() || self.encode().len() > ENTITY_BYTES {
            return Some("value is empty or too long".into());
        }
        match (self.kind, self.target) {
            (BlockType::IpAddress, _) if self.value.parse::<IpAddr>().is_err() => {
                Some(format!("{:?} is not an IP address", self.value))
            }
            (BlockType::Regex, None) => Some("regexMatchTarget is required for type REGEX".into()),
            (BlockType::Regex, Some(_)) => blocklist_regex(&self.value).err(),
            (BlockType::ClientId | BlockType::Username | BlockType::IpAddress, _) => None,
        }
    }

    pub(crate) fn is_of_address(&self) -> bool {
        self.kind == BlockType::IpAddress || self.target == Some(MatchTarget::ByIpAddress)
    }

    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.expires_at_ms.is_some_and(|end_ms| end_ms <= now_ms)
    }

    /// Returns the key of the block in its table: its type, target and value.
    pub(crate) fn id(&self) -> String {
        block_id(self.kind, self.target, &self.value)
    }

    fn encode(&self) -> Bytes {
        encode(self)
    }

    pub(crate) fn row(&self) -> Row {
        let key = Bytes::from(self.id().into_bytes());
        Row { table: Table::Blocked, key, value: Some(self.encode()) }
    }
}

/// The result is stored as a row key, so the `Debug` output of [`BlockType`] and [`MatchTarget`]
/// must not change.
fn block_id(kind: BlockType, target: Option<MatchTarget>, value: &str) -> String {
    let target = target.filter(|_| kind == BlockType::Regex);
    format!("{kind:?}|{target:?}|{value}")
}

/// The current blocks, kept in sync with their table.
#[derive(Debug, Default)]
pub struct BlockList {
    inner: RwLock<Inner>,
    /// Notified when any node adds or replaces a block.
    pub(crate) added: Notify,
}

#[derive(Debug, Default)]
struct Inner {
    /// By [`Block::id`].
    by_id: BTreeMap<String, Arc<Block>>,
    /// The [`folded`] value and the ID of each block of a user name.
    usernames: BTreeSet<(String, String)>,
    /// One address can have several blocks, because it can be written in several ways, such as
    /// `10.1.2.3` and `::ffff:10.1.2.3`.
    addresses: HashMap<IpAddr, Vec<Arc<Block>>, ahash::RandomState>,
    /// In an `Arc`, so that matching does not hold the lock.
    expressions: Arc<Vec<(Regex, Arc<Block>)>>,
}

impl Inner {
    fn remove(&mut self, id: &str) {
        let Some(old) = self.by_id.remove(id) else { return };
        match old.kind {
            BlockType::ClientId => {}
            BlockType::Username => {
                self.usernames.remove(&(folded(&old.value), id.to_owned()));
            }
            BlockType::IpAddress => self.addresses.retain(|_, blocks| {
                blocks.retain(|block| !Arc::ptr_eq(block, &old));
                !blocks.is_empty()
            }),
            BlockType::Regex => {
                Arc::make_mut(&mut self.expressions).retain(|(_, block)| block.id() != *id);
            }
        }
    }
}

impl BlockList {
    pub(crate) fn load(&self, value: &[u8]) -> Result<(), StorageError> {
        self.set(Arc::new(decode(value, "blocked client")?));
        Ok(())
    }

    pub(crate) fn set(&self, block: Arc<Block>) {
        let id = block.id();
        let expression = match block.kind {
            BlockType::Regex => blocklist_regex(&block.value).ok(),
            BlockType::ClientId | BlockType::Username | BlockType::IpAddress => None,
        };
        let mut inner = self.inner.write();
        inner.remove(&id);
        match block.kind {
            BlockType::ClientId => {}
            BlockType::Username => {
                inner.usernames.insert((folded(&block.value), id.clone()));
            }
            BlockType::IpAddress => {
                if let Ok(address) = block.value.parse::<IpAddr>() {
                    inner
                        .addresses
                        .entry(address.to_canonical())
                        .or_default()
                        .push(Arc::clone(&block));
                }
            }
            BlockType::Regex => {
                if let Some(expression) = expression {
                    let expressions = Arc::make_mut(&mut inner.expressions);
                    expressions.push((expression, Arc::clone(&block)));
                }
            }
        }
        inner.by_id.insert(id, block);
    }

    fn remove(&self, id: &str) {
        self.inner.write().remove(id);
    }

    /// Returns the first block that applies to this client. Like the TBMQ broker, checks the client
    /// ID, the user name, the address, and then the regular expressions.
    pub(crate) fn find(
        &self,
        client_id: &str,
        username: Option<&str>,
        address: Option<IpAddr>,
        now_ms: u64,
    ) -> Option<Arc<Block>> {
        let address = address.map(|address| address.to_canonical());
        let is_active = |block: &&Arc<Block>| !block.has_expired(now_ms);
        let inner = self.inner.read();
        if inner.by_id.is_empty() {
            return None;
        }
        let exact = |kind, value| inner.by_id.get(&block_id(kind, None, value)).filter(is_active);
        let found = exact(BlockType::ClientId, client_id)
            .or_else(|| username.and_then(|name| exact(BlockType::Username, name)))
            .or_else(|| inner.addresses.get(&address?)?.iter().find(is_active));
        if let Some(found) = found {
            return Some(Arc::clone(found));
        }
        let expressions = Arc::clone(&inner.expressions);
        drop(inner);
        if expressions.is_empty() {
            return None;
        }
        let address = address.map(|address| address.to_string());
        let text = |target| match target {
            Some(MatchTarget::ByUsername) => username,
            Some(MatchTarget::ByIpAddress) => address.as_deref(),
            Some(MatchTarget::ByClientId) | None => Some(client_id),
        };
        let matches = |(expression, block): &&(Regex, Arc<Block>)| {
            is_active(&block) && text(block.target).is_some_and(|text| expression.is_match(text))
        };
        expressions.iter().find(matches).map(|(_, block)| Arc::clone(block))
    }

    /// Returns a block of any spelling that the login database may take for this user name.
    pub(crate) fn find_spelling(&self, username: Option<&str>, now_ms: u64) -> Option<Arc<Block>> {
        let (name, inner) = (folded(username?), self.inner.read());
        let following = inner.usernames.range((name.clone(), String::new())..);
        let ids = following.take_while(|(other, _)| *other == name).map(|(_, id)| id);
        ids.filter_map(|id| inner.by_id.get(id)).find(|block| !block.has_expired(now_ms)).cloned()
    }

    pub fn all(&self) -> Vec<Arc<Block>> {
        self.inner.read().by_id.values().cloned().collect()
    }

    pub(crate) fn find_by_value(&self, kind: BlockType, value: &str) -> Vec<Arc<Block>> {
        let matches = |block: &&Arc<Block>| block.kind == kind && block.value == value;
        self.inner.read().by_id.values().filter(matches).cloned().collect()
    }

    /// Returns an error message if adding `block` would exceed a limit.
    pub(crate) fn exceeded_limit(&self, block: &Block) -> Option<&'static str> {
        let inner = self.inner.read();
        if inner.by_id.contains_key(&block.id()) {
            return None;
        }
        if inner.by_id.len() >= BLOCKED_CLIENTS {
            return Some("the maximum number of blocks is reached");
        }
        let expressions = inner.expressions.len();
        (block.kind == BlockType::Regex && expressions >= BLOCKED_EXPRESSIONS)
            .then_some("the maximum number of blocks with regular expressions is reached")
    }

    /// Returns tombstones for blocks that expired at least `retention_ms` ago, up to
    /// [`MAX_TOMBSTONES_PER_PURGE`].
    pub(crate) fn tombstones_for_expired(&self, now_ms: u64, retention_ms: u64) -> Vec<Row> {
        let inner = self.inner.read();
        let is_outdated = |block: &&Arc<Block>| {
            block.expires_at_ms.is_some_and(|end_ms| end_ms.saturating_add(retention_ms) <= now_ms)
        };
        inner
            .by_id
            .values()
            .filter(is_outdated)
            .take(MAX_TOMBSTONES_PER_PURGE)
            .map(|block| tombstone(&block.id()))
            .collect()
    }
}

pub(crate) fn tombstone(id: &str) -> Row {
    Row { table: Table::Blocked, key: Bytes::copy_from_slice(id.as_bytes()), value: None }
}

impl TableObserver for BlockList {
    fn apply(&self, _position: Position, row: &Row) {
        let Some(value) = &row.value else {
            return self.remove(&String::from_utf8_lossy(&row.key));
        };
        if let Err(error) = self.load(value) {
            tracing::error!(%error, "skipping a block that cannot be decoded");
        }
        self.added.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(kind: BlockType, value: &str, target: Option<MatchTarget>) -> Block {
        let (description, expires_at_ms) = (None, None);
        Block { kind, value: value.into(), target, description, expires_at_ms, created_ms: 1 }
    }

    #[test]
    fn blocks_apply_until_they_expire() {
        let blocked = BlockList::default();
        let regex_block = |target| block(BlockType::Regex, "bad-.*", Some(target));
        let address = IpAddr::from([10, 1, 2, 3]);
        let blocks = [
            block(BlockType::ClientId, "c", None),
            block(BlockType::Username, "u", None),
            block(BlockType::IpAddress, "10.1.2.3", None),
            regex_block(MatchTarget::ByUsername),
        ];
        for block in &blocks {
            assert_eq!(block.invalid_reason(), None);
            blocked.load(&block.encode()).expect("the row is valid");
        }
        let find = |id, user, from| blocked.find(id, user, from, 5).map(|block| block.kind);
        assert_eq!(find("c", None, None), Some(BlockType::ClientId));
        assert_eq!(find("x", Some("u"), None), Some(BlockType::Username));
        let mapped: IpAddr = "::ffff:10.1.2.3".parse().expect("the address is valid");
        assert_eq!(find("x", None, Some(address)), Some(BlockType::IpAddress));
        assert_eq!(find("x", None, Some(mapped)), Some(BlockType::IpAddress));
        assert_eq!(find("x", Some("bad-1"), None), Some(BlockType::Regex));
        assert_eq!(find("bad-1", Some("bad"), None), None);
        let short = Block { expires_at_ms: Some(5), ..blocks[0].clone() };
        blocked.load(&short.encode()).expect("the row is valid");
        assert_eq!(find("c", None, None), None, "the block has expired");
        assert_eq!(blocked.tombstones_for_expired(5 + 10, 11).len(), 0);
        assert_eq!(blocked.tombstones_for_expired(5 + 10, 10), [tombstone(&short.id())]);
        for block in &blocks {
            blocked.remove(&block.id());
        }
        assert!(find("x", Some("bad-1"), Some(address)).is_none() && blocked.all().is_empty());
    }

    #[test]
    fn a_block_applies_while_it_is_being_replaced() {
        let blocked = BlockList::default();
        let block = block(BlockType::Regex, "bad-.*", Some(MatchTarget::ByClientId));
        let replace = || blocked.set(Arc::new(block.clone()));
        replace();
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| (0..200).for_each(|_| replace()));
            while !writer.is_finished() {
                assert!(blocked.find("bad-1", None, None, 5).is_some());
            }
        });
    }

    #[test]
    fn a_line_break_does_not_evade_a_regular_expression() {
        let blocked = BlockList::default();
        for target in [MatchTarget::ByClientId, MatchTarget::ByUsername] {
            blocked.set(Arc::new(block(BlockType::Regex, ".*bad-.*", Some(target))));
        }
        for name in ["bad-1\n", "\nbad-1"] {
            assert!(blocked.find(name, None, None, 5).is_some(), "client ID {name:?}");
            assert!(blocked.find("c", Some(name), None, 5).is_some(), "user name {name:?}");
        }
        assert!(blocked.find("good\n", Some("good\n"), None, 5).is_none());
    }

    #[test]
    fn two_spellings_of_an_address_are_independent_blocks() {
        let blocks =
            ["10.1.2.3", "::ffff:10.1.2.3"].map(|ip| block(BlockType::IpAddress, ip, None));
        for removed in &blocks {
            let blocked = BlockList::default();
            blocks.iter().for_each(|block| blocked.set(Arc::new(block.clone())));
            blocked.remove(&removed.id());
            assert!(blocked.find("c", None, Some(IpAddr::from([10, 1, 2, 3])), 5).is_some());
        }
    }

    #[test]
    fn an_invalid_block_is_rejected() {
        let bad = [
            block(BlockType::ClientId, "", None),
            block(BlockType::IpAddress, "10.0.0", None),
            block(BlockType::Regex, "a", None),
            block(BlockType::Regex, "a)|(b", Some(MatchTarget::ByClientId)),
            block(BlockType::Regex, "(?:a{1000}){1000}", Some(MatchTarget::ByClientId)),
        ];
        for block in bad {
            assert!(block.invalid_reason().is_some(), "{block:?}");
        }
    }
}
