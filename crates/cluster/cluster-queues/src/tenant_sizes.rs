//! What each tenant stores in each partition (docs/decisions/013). Like the sizes of the indexes,
//! these are table rows. They are no part of a partition's state.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use sluice_cluster_control::{Address, Control};
use sluice_cluster_services::Topic;
use sluice_storage::give_way::{Holding, Holdings};
use sluice_storage::{Durability, Row, StorageError, pending_append};

use crate::codec;
use crate::effects::Size;
use crate::index_sizes::{ClusterIndex, KEY_PREFIX, TABLE};

/// A row has this many of the largest tenants, by messages and by bytes.
const MAX_TENANTS: usize = 1000;
/// A change of this size, plus 1/64, is worth a row at once.
const PRECISION: Size = Size { messages: 64, bytes: 64 << 10 };

/// Of the queues of DEVICE clients and their groups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TenantSizes {
    pub messages: Holdings,
    pub bytes: Holdings,
}

impl TenantSizes {
    pub(crate) fn add_queue(&mut self, tenant: &str, size: Size) {
        for (holdings, size) in [(&mut self.messages, size.messages), (&mut self.bytes, size.bytes)]
        {
            if size > 0 {
                add(holdings, tenant, Holding::of_queue(size));
            }
        }
    }

    /// These messages take room in the index, but cannot be dropped.
    pub(crate) fn add_handed_out(&mut self, tenant: &str, messages: u64) {
        add(&mut self.messages, tenant, Holding { total: messages, largest: 0 });
    }

    pub(crate) fn keep_largest(&mut self) {
        for holdings in [&mut self.messages, &mut self.bytes] {
            let mut all = Vec::from_iter(std::mem::take(holdings));
            all.sort_by_key(|(_, holding)| Reverse(holding.total));
            holdings.extend(all.into_iter().take(MAX_TENANTS));
        }
    }

    pub(crate) fn differs_much(&self, other: &Self) -> bool {
        let differs = |old: &Holdings, new: &Holdings, precision: u64| {
            BTreeSet::from_iter(old.keys().chain(new.keys())).into_iter().any(|tenant| {
                let [old, new] = [old, new].map(|all| all.get(tenant).map_or(0, |it| it.total));
                old.abs_diff(new) > precision + old / 64
            })
        };
        differs(&self.messages, &other.messages, PRECISION.messages)
            || differs(&self.bytes, &other.bytes, PRECISION.bytes)
    }
}

fn add(holdings: &mut Holdings, tenant: &str, new: Holding) {
    match holdings.get_mut(tenant) {
        Some(holding) => holding.add(new),
        None => _ = holdings.insert(tenant.to_owned(), new),
    }
}

/// What an owner of a partition has last reported.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Report {
    pub owner: Option<Address>,
    /// The size of the partition's index at that time.
    pub index_bytes: u64,
    pub sizes: TenantSizes,
}

impl Report {
    pub(crate) fn read(control: &Control, partition: u32) -> Result<Self, StorageError> {
        match control.row(TABLE, key(partition).as_bytes()) {
            Some((_, value)) => Ok(codec::decode(&value)?.0),
            None => Ok(Self::default()),
        }
    }

    /// Does not wait. The caller writes again as long as it reads something else.
    pub(crate) fn write(&self, control: &Control, partition: u32) {
        let value = Some(codec::encode(self).into());
        let row = Row { table: TABLE, key: key(partition).into(), value };
        control.tables().put(vec![row], Durability::Durable, pending_append().0, 0);
    }
}

fn key(partition: u32) -> String {
    format!("{KEY_PREFIX}tenants/{partition}")
}

/// The sum of several reports.
pub(crate) struct TenantTotals {
    pub sizes: TenantSizes,
    /// Each report is from the partition's current owner.
    pub is_current: bool,
    /// No other report is far from the size of its index.
    pub is_plausible: bool,
}

impl TenantTotals {
    /// Covers the partitions of `node`, or else all.
    pub(crate) fn read(
        control: &Control,
        index: &ClusterIndex,
        node: Option<Address>,
    ) -> Result<Self, StorageError> {
        let mut sum = Self { sizes: TenantSizes::default(), is_current: true, is_plausible: true };
        for log in control.layout().logs(Topic::Queue) {
            let worker = control.worker_of(log);
            if node.is_some() && worker != node {
                continue;
            }
            let Report { owner, index_bytes, sizes } = Report::read(control, log.partition)?;
            if owner.is_none() || owner != worker {
                let change = index.of(log.partition).bytes.abs_diff(index_bytes);
                sum.is_current = false;
                sum.is_plausible &= change <= index.precision() + index_bytes / 8;
            }
            sizes.messages.iter().for_each(|(name, it)| add(&mut sum.sizes.messages, name, *it));
            sizes.bytes.iter().for_each(|(name, it)| add(&mut sum.sizes.bytes, name, *it));
        }
        Ok(sum)
    }
}
