//! Decides whether a replay may run, on which topics, and from where.

use std::sync::Arc;

use sluice_limits::{Shares, Tally};
use sluice_mqtt::mount::{Mount, tenant_of_client};
use sluice_mqtt::{ClientId, ReplayFilter, ReplayOffset, TopicFilter, covers};
use sluice_rules::RuleStore;
use sluice_storage::{Cursor, History, HistoryError, Seek};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::bookmark::first_ms;
use crate::dependencies::Dependencies;
use crate::subscribe::denial::Denial;

pub(crate) struct Catalog {
    rules: Arc<RuleStore>,
    history: Arc<dyn History>,
    permits: Arc<Semaphore>,
    running: Arc<Tally>,
    shares: Arc<Shares>,
    max: u64,
}

/// Counts a replay towards the limit of this node, and its tenant's part of that.
pub(crate) struct ReplayPermit {
    _node: OwnedSemaphorePermit,
    running: Arc<Tally>,
    shares: Arc<Shares>,
    client: ClientId,
}

impl Drop for ReplayPermit {
    fn drop(&mut self) {
        self.running.remove(&self.client, 1);
        self.shares.remove(&self.client, 1);
    }
}

impl Catalog {
    pub(crate) fn new(dependencies: &Dependencies, shares: &Arc<Shares>) -> Arc<Self> {
        Arc::new(Self {
            rules: Arc::clone(&dependencies.rules),
            history: Arc::clone(&dependencies.message_history),
            permits: Arc::new(Semaphore::new(dependencies.config.max_replays)),
            running: Arc::default(),
            shares: Arc::clone(shares),
            max: dependencies.config.max_replays as u64,
        })
    }

    /// Returns the filter for the messages of a subscription. Except for a replay, this is its own.
    /// Both filters are without the mount.
    pub(crate) fn topics(
        &self,
        mount: &Mount,
        filter: &TopicFilter,
    ) -> Result<TopicFilter, Denial> {
        let (name, topics) = match filter.replay() {
            None if filter.is_shared_replay() => return Err(Denial::SharedReplay),
            None => return Ok(filter.clone()),
            Some(ReplayFilter::Named { name, topics }) => (Some(name), topics),
            Some(ReplayFilter::WithOffset { topics, .. }) => (None, Some(topics)),
        };
        let rules = self.rules.current();
        let stream = rules.streams().iter().find(|stream| {
            name.is_none_or(|name| name == stream.name())
                && topics.is_none_or(|topics| covers(stream.filter().as_str(), topics))
        });
        let whole = stream.ok_or(Denial::NoStream)?.filter().as_str();
        let topics = topics.unwrap_or(whole);
        let global = mount.topic(topics).map_err(|_| Denial::Unmountable)?;
        let policy = self.history.policy();
        if !policy.enabled || policy.excluded.iter().any(|excluded| covers(excluded, &global)) {
            return Err(Denial::NoHistory);
        }
        TopicFilter::new(topics).map_err(|_| Denial::IncompleteFilter)
    }

    pub(crate) fn permit(&self, client: &ClientId) -> Result<ReplayPermit, Denial> {
        let node = Arc::clone(&self.permits).try_acquire_owned();
        let node = node.map_err(|_| Denial::NodeReplayLimit)?;
        self.running.add(client, 1);
        let count = tenant_of_client(client.as_str()).map_or(0, |name| self.running.of(name));
        let denial = if count > self.max.div_ceil(2) {
            Denial::TenantReplayLimit
        } else if self.shares.try_add(client, 1, self.max) {
            let (running, shares) = (Arc::clone(&self.running), Arc::clone(&self.shares));
            return Ok(ReplayPermit { _node: node, running, shares, client: client.clone() });
        } else {
            Denial::ReservedReplays
        };
        self.running.remove(client, 1);
        Err(denial)
    }

    /// The history that reaches furthest back for the replay with this global filter.
    pub(crate) fn history(&self, mount: &Mount, filter: &TopicFilter) -> Arc<dyn History> {
        let topics = mount.own_filter(filter).and_then(|own| self.topics(mount, &own).ok());
        let longer = topics.and_then(|it| self.history.for_filter(&mount.topic(it.as_str()).ok()?));
        longer.unwrap_or_else(|| Arc::clone(&self.history))
    }

    pub(crate) async fn seek(
        &self,
        mount: &Mount,
        filter: &TopicFilter,
        offset: ReplayOffset,
    ) -> Result<Cursor, Denial> {
        let to = match offset {
            ReplayOffset::Earliest => Seek::Oldest,
            ReplayOffset::Latest => Seek::End,
            ReplayOffset::Time(_) => Seek::Time(first_ms(offset)),
        };
        match self.history(mount, filter).seek(to).await {
            Ok(cursor) => Ok(cursor),
            Err(HistoryError::Off) => Err(Denial::NoHistory),
            Err(HistoryError::Gone | HistoryError::Storage(_)) => Err(Denial::HistoryUnavailable),
        }
    }
}

/// Returns the offset in the filter, or else the one in the SUBSCRIBE's User Property.
pub(crate) fn requested_offset(
    filter: &TopicFilter,
    property: Option<&str>,
) -> Result<Option<ReplayOffset>, Denial> {
    let text = match filter.replay() {
        None => None,
        Some(ReplayFilter::Named { .. }) => property,
        Some(ReplayFilter::WithOffset { offset, .. }) => Some(offset),
    };
    text.map(|text| ReplayOffset::parse(text).ok_or(Denial::InvalidOffset)).transpose()
}
