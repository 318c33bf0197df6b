//! Counts what the queues of one partition store, by tenant.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use sluice_storage::give_way::{Holding, OUTSIDE, scale};
use sluice_storage::{Resource, Shortages, TenantStorage, backlog_name};

use crate::partition::Partition;
use crate::payloads::{Contents, PayloadId, Payloads};
use crate::usage::{Sizes, Usage};

/// To find shared payloads, a census looks at about this many entries. If there are more, it takes
/// every n-th queue as a sample.
const MAX_VISITED_ENTRIES: u64 = 32_768;
/// A report names this many backlogs, by messages and by bytes.
const MAX_BACKLOGS: usize = 256;

#[derive(Default)]
struct TenantCount<'a> {
    queues: u64,
    messages: Holding,
    /// Here, a payload counts once for each queue.
    bytes: Holding,
    /// The size of the visited entries, and their shares of the payloads.
    visited_bytes: u64,
    own_bytes: f64,
    /// With their messages and bytes.
    backlogs: Vec<(&'a str, [u64; 2])>,
}

impl TenantCount<'_> {
    fn visit(&mut self, entries: impl Iterator<Item = PayloadId>, payloads: &Payloads) {
        for id in entries.take(MAX_VISITED_ENTRIES as usize) {
            let bytes = payloads.info(id).bytes;
            self.visited_bytes += u64::from(bytes);
            self.own_bytes += f64::from(bytes) / f64::from(payloads.holders_of(id).max(1));
        }
    }

    fn stored_bytes(&self) -> Holding {
        let total = scale(self.bytes.total, self.own_bytes.round() as u64, self.visited_bytes);
        Holding { total: total.max(self.bytes.largest), ..self.bytes }
    }
}

/// `counted` is the newest payload at the previous census. A queue that begins with it, or with an
/// older one, is a backlog.
pub(super) fn take(
    state: &Partition,
    tenants: &TenantStorage,
    counted: Option<PayloadId>,
) -> Usage {
    let payloads = state.payloads();
    let stride = payloads.copies().div_ceil(MAX_VISITED_ENTRIES).max(1);
    let mut all: BTreeMap<&str, TenantCount<'_>> = BTreeMap::new();
    for Contents { queue, messages, bytes, entries } in state.contents() {
        let tenant = tenants.tenant_of_queue(queue);
        let (count, mut entries) = (all.entry(tenant).or_default(), entries.peekable());
        count.messages.add(Holding::of_queue(messages));
        if entries.peek().is_some_and(|first| Some(*first) <= counted) {
            count.backlogs.push((queue, [messages, bytes]));
        }
        if tenant != OUTSIDE && bytes > 0 {
            count.bytes.add(Holding::of_queue(bytes));
            if count.queues.is_multiple_of(stride) {
                count.visit(entries, payloads);
            }
            count.queues += 1;
        }
    }
    let shortages = tenants.shortages();
    let mut usage = Usage::default();
    usage.messages.backlogs = largest_backlogs(&all, &shortages, Resource::Shared);
    usage.bytes.backlogs = largest_backlogs(&all, &shortages, Resource::Quota);
    for (tenant, count) in &all {
        usage.messages.add(tenant, count.messages);
        usage.bytes.add(tenant, count.stored_bytes());
    }
    [&mut usage.messages, &mut usage.bytes].into_iter().for_each(Sizes::keep_largest_tenants);
    usage
}

/// Each tenant that is short of the resource gets an equal part of the list.
fn largest_backlogs(
    all: &BTreeMap<&str, TenantCount<'_>>,
    shortages: &Shortages,
    resource: Resource,
) -> Vec<(String, u64)> {
    let is_short = |tenant: &str| {
        shortages.get(tenant).is_some_and(|all| all.iter().any(|it| it.resource == resource))
    };
    let short = Vec::from_iter(all.iter().filter(|(tenant, _)| is_short(tenant)));
    let mut found = Vec::new();
    for (_, count) in &short {
        let sized = count.backlogs.iter().map(|&(queue, [messages, bytes])| match resource {
            Resource::Shared => (queue, messages),
            Resource::Quota => (queue, bytes),
        });
        let mut sized = Vec::from_iter(sized.filter(|(_, size)| *size > 0));
        sized.sort_by_key(|(_, size)| Reverse(*size));
        let largest = sized.into_iter().take((MAX_BACKLOGS / short.len()).max(1));
        found.extend(largest.map(|(queue, size)| (backlog_name(queue).to_owned(), size)));
    }
    found.truncate(MAX_BACKLOGS);
    found
}
