//! The settings of shared subscriptions. Administrators can create a set of settings, called a
//! *share*, for one group, or for all groups with the same filter after `$share/<name>/`. Shares
//! are stored in the settings table.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use sluice_mqtt::TopicFilter;
use sluice_storage::{Position, Row, StorageError, Table, TableObserver, decode_row, encode_row};
use tokio::sync::{Mutex, MutexGuard};
use xxhash_rust::xxh3::xxh3_128;

use super::shared_group::Policy;

const KEY_PREFIX: &str = "shared-subscription/";

/// The settings for one or more groups. The TBMQ broker calls this an "application shared
/// subscription".
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedSubscription {
    /// Derived from the filter, so that there is only one share per filter.
    pub id: Arc<str>,
    pub name: String,
    /// With `$share/…`, the share applies to one group. Otherwise, it applies to all groups with
    /// this filter, as in TBMQ.
    pub filter: TopicFilter,
    /// A cluster spreads each group over this many queue partitions, as far as it has them.
    pub partitions: u32,
    /// How a group chooses the member that gets a message. `None` selects the default policy.
    pub policy: Option<Policy>,
    pub created_ms: u64,
}

#[derive(Serialize, Deserialize)]
struct StoredSharedSubscription {
    name: String,
    filter: String,
    partitions: u32,
    /// An index into [`Policy::NAMES`].
    policy: Option<u8>,
    created_ms: u64,
}

impl SharedSubscription {
    pub fn id_of(filter: &TopicFilter) -> Arc<str> {
        Arc::from(format!("{:032x}", xxh3_128(filter.as_str().as_bytes())))
    }

    pub fn row(&self) -> Row {
        let index_of = |policy: Policy| {
            Policy::NAMES.iter().position(|(_, known)| *known == policy).unwrap_or(0) as u8
        };
        let fields = StoredSharedSubscription {
            name: self.name.clone(),
            filter: self.filter.as_str().to_owned(),
            partitions: self.partitions,
            policy: self.policy.map(index_of),
            created_ms: self.created_ms,
        };
        Row { value: Some(encode_row(&fields)), ..Self::tombstone(&self.id) }
    }

    pub fn tombstone(id: &str) -> Row {
        let key = Bytes::from(format!("{KEY_PREFIX}{id}").into_bytes());
        Row { table: Table::Settings, key, value: None }
    }

    fn decode(id: &str, value: &[u8]) -> Result<Self, StorageError> {
        let fields: StoredSharedSubscription = decode_row(value, "shared subscription")?;
        let filter = TopicFilter::new(&fields.filter).map_err(|error| {
            StorageError::Damaged(format!("the filter of a shared subscription {error}"))
        })?;
        // An unknown policy from a later version is replaced with the default one.
        let policy_of =
            |index: u8| Policy::NAMES.get(usize::from(index)).map(|(_, policy)| *policy);
        Ok(Self {
            id: Arc::from(id),
            name: fields.name,
            filter,
            partitions: fields.partitions,
            policy: fields.policy.and_then(policy_of),
            created_ms: fields.created_ms,
        })
    }

    /// Whether this share applies to a group.
    pub fn applies_to(&self, group: &TopicFilter) -> bool {
        let wanted = if self.filter.is_shared() { group.as_str() } else { group.plain() };
        group.is_shared() && self.filter.as_str() == wanted
    }
}

/// All shares, and the default settings. Kept in sync with the settings table.
#[derive(Debug, Default)]
pub struct SharedSubscriptions {
    default_policy: Policy,
    skips_slow_members: bool,
    excludes_slow_applications: bool,
    shares: RwLock<Shares>,
    writes: Mutex<()>,
}

#[derive(Debug, Default)]
struct Shares {
    by_id: BTreeMap<Arc<str>, Arc<SharedSubscription>>,
    by_filter: HashMap<TopicFilter, Arc<SharedSubscription>, ahash::RandomState>,
}

impl SharedSubscriptions {
    /// If `excludes_slow_applications` is set, groups exclude APPLICATION members that are not
    /// writable or have too many unsent messages (SHR-4,
    /// `mqtt.shared-subscriptions.app-leave-when-non-writable`).
    pub fn new(
        default_policy: Policy,
        skips_slow_members: bool,
        excludes_slow_applications: bool,
    ) -> Self {
        Self { default_policy, skips_slow_members, excludes_slow_applications, ..Self::default() }
    }

    /// Hold this lock while changing a share, so that changes cannot overwrite each other.
    pub async fn lock_writes(&self) -> MutexGuard<'_, ()> {
        self.writes.lock().await
    }

    /// Whether groups skip a member of this type while it is slow.
    pub fn skips_slow(&self, application: bool) -> bool {
        self.skips_slow_members || (application && self.excludes_slow_applications)
    }

    pub(crate) fn excludes_slow_applications(&self) -> bool {
        self.excludes_slow_applications
    }

    /// Returns the share that applies to a group. A share for this specific group takes
    /// precedence.
    pub fn find(&self, group: &TopicFilter) -> Option<Arc<SharedSubscription>> {
        let shares = self.shares.read();
        if shares.by_id.is_empty() {
            return None;
        }
        let found = shares.by_filter.get(group.as_str());
        found.or_else(|| shares.by_filter.get(group.plain())).cloned()
    }

    pub fn policy(&self, group: &TopicFilter) -> Policy {
        self.find(group).and_then(|share| share.policy).unwrap_or(self.default_policy)
    }

    pub fn get(&self, id: &str) -> Option<Arc<SharedSubscription>> {
        self.shares.read().by_id.get(id).cloned()
    }

    pub fn all(&self) -> Vec<Arc<SharedSubscription>> {
        self.shares.read().by_id.values().cloned().collect()
    }

    fn set(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), StorageError> {
        let key = String::from_utf8_lossy(key);
        // The table also contains other settings.
        let Some(id) = key.strip_prefix(KEY_PREFIX) else { return Ok(()) };
        let share = value.map(|value| SharedSubscription::decode(id, value)).transpose()?;
        let mut shares = self.shares.write();
        if let Some(old) = shares.by_id.remove(id) {
            shares.by_filter.remove(old.filter.as_str());
        }
        if let Some(share) = share.map(Arc::new) {
            shares.by_id.insert(Arc::clone(&share.id), Arc::clone(&share));
            shares.by_filter.insert(share.filter.clone(), share);
        }
        Ok(())
    }
}

impl TableObserver for SharedSubscriptions {
    fn apply(&self, _position: Position, row: &Row) {
        if let Err(error) = self.set(&row.key, row.value.as_deref()) {
            tracing::error!(%error, "skipping a shared subscription that cannot be decoded");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(text: &str) -> TopicFilter {
        TopicFilter::new(text).expect("a valid filter")
    }

    fn share(text: &str, policy: Option<Policy>) -> SharedSubscription {
        let filter = filter(text);
        let (id, name) = (SharedSubscription::id_of(&filter), "n".to_owned());
        SharedSubscription { id, name, filter, partitions: 3, policy, created_ms: 7 }
    }

    /// SHR-4: a share applies to one group, or to all groups with its filter. The share for one
    /// group takes precedence.
    #[test]
    fn a_share_is_found_by_group_or_by_filter() {
        let shared = SharedSubscriptions::new(Policy::HashTopic, false, false);
        let position = Position::default();
        let for_all_groups = share("a/+", Some(Policy::Sticky));
        let for_one_group = share("$share/g/a/+", Some(Policy::LeastInflight));
        let without_policy = share("b", None);
        for share in [&for_all_groups, &for_one_group, &without_policy] {
            shared.apply(position, &share.row());
            assert_eq!(shared.get(&share.id).as_deref(), Some(share));
        }
        shared.apply(position, &Row { key: "account/x".into(), ..for_one_group.row() });
        assert_eq!(shared.all().len(), 3, "other settings are ignored");
        let policy = |text: &str| shared.policy(&filter(text));
        assert_eq!(policy("$share/g/a/+"), Policy::LeastInflight);
        assert_eq!(policy("$share/h/a/+"), Policy::Sticky);
        assert_eq!(policy("$share/h/b"), Policy::HashTopic);
        assert!(
            for_all_groups.applies_to(&filter("$share/h/a/+"))
                && !for_all_groups.applies_to(&filter("a/+"))
        );
        assert!(
            for_one_group.applies_to(&filter("$share/g/a/+"))
                && !for_one_group.applies_to(&filter("$share/h/a/+"))
        );
        shared.apply(position, &SharedSubscription::tombstone(&for_one_group.id));
        assert_eq!(policy("$share/g/a/+"), Policy::Sticky);
        assert!(shared.find(&filter("$share/g/c")).is_none());
    }

    /// Truncated rows and rows with an unknown version cannot be decoded.
    #[test]
    fn invalid_rows_are_refused() {
        let subscription = share("a", Some(Policy::Sticky));
        let value = subscription.row().value.expect("a value");
        assert_eq!(
            SharedSubscription::decode(&subscription.id, &value).expect("decodes"),
            subscription
        );
        for len in 0..value.len() {
            assert!(
                SharedSubscription::decode(&subscription.id, &value[..len]).is_err(),
                "{len} bytes"
            );
        }
        assert!(
            SharedSubscription::decode(&subscription.id, &[&[9], &value[1..]].concat()).is_err()
        );
    }
}
