//! What the queues of each partition store (docs/decisions/054). Like the sizes of the indexes, these
//! are table rows. They are no part of a partition's state.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use sluice_cluster_control::{Address, Control};
use sluice_cluster_services::Topic;
use sluice_storage::give_way::{Holding, Holdings};
use sluice_storage::{Durability, QueueUsage, Row, StorageError, pending_append};

use crate::codec;
use crate::index_sizes::{KEY_PREFIX, TABLE};

/// A row has this many of the largest tenants, by messages and by bytes.
const MAX_TENANTS: usize = 1000;
/// A tenant's change by this many bytes, plus 1/64, is worth a row at once.
const BYTE_PRECISION: u64 = 64 << 10;
const FILL_PRECISION: u64 = 8;

/// In messages or in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sizes {
    pub holdings: Holdings,
    /// The largest backlogs of the tenants that are short of room.
    pub backlogs: Vec<(String, u64)>,
}

impl Sizes {
    pub(crate) fn add(&mut self, tenant: &str, new: Holding) {
        match self.holdings.get_mut(tenant) {
            Some(holding) => holding.add(new),
            None if new.total > 0 => _ = self.holdings.insert(tenant.to_owned(), new),
            None => {}
        }
    }

    pub(crate) fn keep_largest_tenants(&mut self) {
        let mut all = Vec::from_iter(std::mem::take(&mut self.holdings));
        all.sort_by_key(|(_, holding)| Reverse(holding.total));
        self.holdings.extend(all.into_iter().take(MAX_TENANTS));
    }

    pub(crate) fn as_usage(&self) -> QueueUsage<'_> {
        let backlogs = self.backlogs.iter().map(|(queue, size)| (queue.as_str(), *size)).collect();
        QueueUsage { holdings: &self.holdings, backlogs }
    }

    fn merge(&mut self, other: Self) {
        other.holdings.iter().for_each(|(tenant, holding)| self.add(tenant, *holding));
        self.backlogs.extend(other.backlogs);
    }

    fn differs_much(&self, other: &Self, precision: u64) -> bool {
        let (old, new) = (&self.holdings, &other.holdings);
        self.backlogs.len() != other.backlogs.len()
            || BTreeSet::from_iter(old.keys().chain(new.keys())).into_iter().any(|tenant| {
                let [old, new] = [old, new].map(|all| all.get(tenant).map_or(0, |it| it.total));
                old.abs_diff(new) > precision + old / 64
            })
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Usage {
    /// The entries in the index.
    pub messages: Sizes,
    /// What counts towards the quotas of tenants.
    pub bytes: Sizes,
    /// How full the index on the owner's node is, in thousandths of its limit. 0 if it has room.
    pub node_fill: u64,
}

impl Usage {
    pub(crate) fn differs_much(&self, other: &Self, message_precision: u64) -> bool {
        self.messages.differs_much(&other.messages, message_precision)
            || self.bytes.differs_much(&other.bytes, BYTE_PRECISION)
            || self.node_fill.abs_diff(other.node_fill) > FILL_PRECISION
    }

    /// The sum of all partitions, with the fill of the fullest node. A partition that has no owner
    /// keeps its last report, so that its closed queues stay closed.
    pub(crate) fn of_cluster(control: &Control) -> Result<Self, StorageError> {
        let mut sum = Self::default();
        for log in control.layout().logs(Topic::Queue) {
            let Report { owner, usage } = Report::read(control, log.partition)?;
            if owner == control.worker_of(log) {
                sum.node_fill = sum.node_fill.max(usage.node_fill);
            }
            sum.messages.merge(usage.messages);
            sum.bytes.merge(usage.bytes);
        }
        Ok(sum)
    }
}

/// What an owner of a partition has last reported.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Report {
    pub owner: Option<Address>,
    pub usage: Usage,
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
    format!("{KEY_PREFIX}usage/{partition}")
}
