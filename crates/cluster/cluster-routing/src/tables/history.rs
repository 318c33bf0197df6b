//! Sessions, subscriptions and due Wills, at every control position from the floor on.

use std::collections::VecDeque;
use std::sync::Arc;

use sluice_cluster_services::{Layout, LogId, Topic};
use sluice_mqtt::{ClientId, TopicFilter};
use sluice_routing::{SessionRoute, SubscriptionRow};
use sluice_storage::{Batch, LogOffset};

use super::clients::Clients;
use super::snapshot::Snapshot;
use super::subscriptions::{Entry, Subscription, Subscriptions};

/// Beyond the current rows, this keeps one version for each row of the control log above the floor.
#[derive(Debug)]
pub(crate) struct History {
    layout: Layout,
    floor: LogOffset,
    clients: Clients,
    subscriptions: Subscriptions,
    /// The rows that have replaced a version, nearly in order. A session's row has no filter.
    replaced: VecDeque<(LogOffset, ClientId, Option<TopicFilter>)>,
    /// For each publish partition, in order.
    wills: Vec<VecDeque<(LogOffset, Arc<Batch>)>>,
}

impl History {
    pub(super) fn new(layout: Layout) -> Self {
        Self {
            layout,
            floor: LogOffset::ZERO,
            clients: Clients::new(layout),
            subscriptions: Subscriptions::new(),
            replaced: VecDeque::new(),
            wills: vec![VecDeque::new(); layout.publish as usize],
        }
    }

    /// The tables after the rows at `position`. `None` if that is below the floor.
    pub(crate) fn at(&self, position: LogOffset) -> Option<Snapshot<'_>> {
        (position >= self.floor)
            .then(|| Snapshot::new(&self.clients, &self.subscriptions, position))
    }

    pub(crate) fn newest(&self) -> Snapshot<'_> {
        Snapshot::new(&self.clients, &self.subscriptions, LogOffset::MAX)
    }

    /// The Wills of a log's clients that become due above a position, in order.
    pub(crate) fn wills_after(
        &self,
        log: LogId,
        position: LogOffset,
    ) -> impl DoubleEndedIterator<Item = &(LogOffset, Arc<Batch>)> {
        let wills = (log.topic == Topic::Publish).then(|| &self.wills[log.partition as usize]);
        wills.into_iter().flat_map(move |wills| {
            wills.range(wills.partition_point(|(due, _)| *due <= position)..)
        })
    }

    pub(super) fn add_will(&mut self, position: LogOffset, will: Arc<Batch>) {
        let log = self.layout.publish_log(will.publisher().client_id.as_str());
        let wills = &mut self.wills[log.partition as usize];
        wills.insert(wills.partition_point(|(due, _)| *due <= position), (position, will));
    }

    pub(super) fn set_session(
        &mut self,
        position: LogOffset,
        id: ClientId,
        route: Option<&SessionRoute>,
    ) {
        let session = route.map(|route| self.clients.session_of(route));
        if self.clients.change(&id, |_, client| client.sessions.push(position, session)) {
            self.replaced.push_back((position, id, None));
        }
    }

    pub(super) fn set_subscription(
        &mut self,
        position: LogOffset,
        id: ClientId,
        filter: TopicFilter,
        row: Option<SubscriptionRow>,
    ) {
        let value =
            row.map(|row| Subscription { incarnation: row.incarnation, options: row.options });
        if self.change_subscription(&id, &filter, |entry| entry.push(position, value)) {
            self.replaced.push_back((position, id, Some(filter)));
        }
    }

    pub(super) fn raise_floor(&mut self, floor: LogOffset) {
        self.floor = self.floor.max(floor);
        while let Some((_, id, filter)) = self.replaced.pop_front_if(|(at, ..)| *at <= floor) {
            match filter {
                Some(filter) => self.change_subscription(&id, &filter, |entry| entry.prune(floor)),
                None => self.clients.change(&id, |_, client| client.sessions.prune(floor)),
            }
        }
        self.replaced.shrink_to(self.replaced.len() * 4);
        for wills in &mut self.wills {
            wills.drain(..wills.partition_point(|(due, _)| *due <= floor));
            wills.shrink_to(wills.len() * 4);
        }
    }

    fn change_subscription<R>(
        &mut self,
        id: &ClientId,
        filter: &TopicFilter,
        change: impl FnOnce(&mut Entry) -> R,
    ) -> R {
        self.clients.change(id, |slot, client| {
            let old = self.subscriptions.take(filter, slot);
            client.subscriptions -= u32::from(old.is_some());
            let mut entry = old.unwrap_or_default();
            let result = change(&mut entry);
            if !entry.is_empty() {
                client.subscriptions += 1;
                self.subscriptions.put(filter, slot, entry);
            }
            result
        })
    }

    #[cfg(test)]
    pub(super) fn entries(&self) -> usize {
        let filters = self.subscriptions.plain().nodes() + self.subscriptions.groups().nodes();
        self.clients.len() + filters + self.replaced.len() + self.wills.iter().flatten().count()
    }
}
