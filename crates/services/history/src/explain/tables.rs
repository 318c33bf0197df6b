//! Sessions and subscriptions around the time of a message.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sluice_mqtt::mount::Mount;
use sluice_mqtt::{ClientId, TopicFilter, matches};
use sluice_routing::{DecodeSession, SessionRoute, SubscriptionRow};
use sluice_storage::facts::{Gap, Inquiry, RowChange, RowHistory, RowState, Rows, Want};
use sluice_storage::{HistoryError, Position, StorageError, Table};

use super::moments::{Moment, Moments};
use crate::view::View;

/// A decoded [`RowHistory`].
pub(super) struct Past<T> {
    pub(super) before: Vec<Version<T>>,
    pub(super) then: Result<Option<T>, Gap>,
    pub(super) after: Vec<Version<T>>,
}

pub(super) struct Version<T> {
    pub(super) position: Position,
    pub(super) time_ms: Option<u64>,
    pub(super) value: Option<T>,
}

pub(super) type Session = Past<SessionRoute>;

impl<T> Past<T> {
    fn decode(
        row: &RowHistory,
        decode: &dyn Fn(&[u8]) -> Result<T, StorageError>,
    ) -> Result<Self, StorageError> {
        let version = |change: &RowChange| -> Result<_, StorageError> {
            let value = change.value.as_deref().map(decode).transpose()?;
            Ok(Version { position: change.position, time_ms: change.time_ms, value })
        };
        Ok(Self {
            before: row.before.iter().map(version).collect::<Result<_, _>>()?,
            then: match &row.then {
                RowState::Absent => Ok(None),
                RowState::Present(value) => Ok(Some(decode(value)?)),
                RowState::Unknown(gap) => Err(*gap),
            },
            after: row.after.iter().map(version).collect::<Result<_, _>>()?,
        })
    }

    fn changes(&self) -> impl Iterator<Item = &Version<T>> {
        self.before.iter().chain(&self.after)
    }

    pub(super) fn value(&self) -> Option<&T> {
        self.then.as_ref().ok()?.as_ref()
    }
}

impl Session {
    /// Whether the newest row is on record, and has no connection.
    pub(super) fn is_offline_now(&self) -> bool {
        let newest = self.after.last().map_or(self.value(), |it| it.value.as_ref());
        self.after.len() < RowHistory::MAX_CHANGES && newest.is_some_and(|it| !it.is_connected)
    }

    /// In a cluster, only a restore begins a session without a connection.
    pub(super) fn was_restored(&self) -> bool {
        let rows = self.value().into_iter().chain(self.after.iter().flat_map(|it| &it.value));
        let mut steps = rows.clone().zip(rows.skip(1));
        steps.any(|(old, new)| new.incarnation != old.incarnation && !new.is_connected)
    }
}

pub(super) struct Subscription {
    pub(super) client_id: ClientId,
    pub(super) filter: TopicFilter,
    /// The client's own filter at the time of the message, if a rule had rewritten it.
    pub(super) requested: Option<TopicFilter>,
    /// The client's own filter, even if the subscription had ended or not yet begun. A move to new
    /// rewrite rules keeps it.
    pub(super) own: TopicFilter,
    pub(super) mount_point: Option<Mount>,
    pub(super) row: Past<SubscriptionRow>,
}

impl Subscription {
    pub(super) fn matches(&self, topic: &str) -> bool {
        !self.filter.is_replay() && matches(self.filter.plain(), topic) && self.can_see(topic)
    }

    pub(super) fn can_see(&self, topic: &str) -> bool {
        let of_tenant = || Mount::of_client(self.client_id.as_str());
        self.mount_point.clone().unwrap_or_else(of_tenant).own_topic(topic).is_some()
    }

    /// When it began, if it replaced another of the client's subscriptions because of a rule.
    pub(super) fn moved_at_ms(&self, all: &[Self]) -> Option<u64> {
        if self.own == self.filter || self.row.before.len() >= RowHistory::MAX_CHANGES {
            return None;
        }
        let first = self.row.changes().next().filter(|it| it.value.is_some())?;
        let mut others = all.iter().filter(|it| it.own == self.own && it.filter != self.filter);
        let has_replaced = others.any(|other| {
            let next = other.row.changes().find(|it| it.position > first.position);
            next.is_some_and(|it| it.value.is_none())
        });
        first.time_ms.filter(|_| has_replaced)
    }

    /// Whether it was not in effect. A row can outlast its session.
    pub(super) fn was_absent(&self, session: &Session) -> bool {
        match (&self.row.then, session.value()) {
            (Ok(None), _) => true,
            (Ok(Some(row)), Some(session)) => row.incarnation != session.incarnation,
            (Ok(Some(_)), None) | (Err(_), _) => false,
        }
    }
}

/// A replay that names only its stream may cover any topic.
pub(super) fn may_replay(filter: &TopicFilter, topic: &str) -> bool {
    filter.is_replay() && filter.as_str().splitn(3, '/').nth(2).is_none_or(|it| matches(it, topic))
}

/// The subscriptions that matched a message, and all those of one client.
pub(super) struct Subscriptions {
    pub(super) all: Vec<Subscription>,
    pub(super) is_truncated: bool,
    pub(super) gap: Option<Gap>,
}

impl Subscriptions {
    /// Reads those of `client`, and those of other clients whose filter `is_wanted`.
    pub(super) async fn read(
        inquiry: &dyn Inquiry,
        moments: &[Moment],
        view: &View,
        client: Option<&ClientId>,
        is_wanted: impl Fn(&TopicFilter) -> bool + Send + Sync + 'static,
    ) -> Result<Moments<Self>, HistoryError> {
        let (client, visible) = (client.cloned(), view.clone());
        let select = move |key: &[u8]| match SubscriptionRow::parse_key(key) {
            Ok((client_id, _)) if visible.own_client_id(client_id.as_str()).is_none() => Want::No,
            Ok((client_id, _)) if Some(&client_id) == client.as_ref() => Want::Always,
            Ok((_, filter)) if is_wanted(&filter) => Want::IfPresent,
            Ok(_) | Err(_) => Want::No,
        };
        Moments::read(
            inquiry,
            moments,
            view,
            Table::Subscriptions,
            Arc::new(select),
            Arc::new(Self::decode),
        )
        .await
    }

    /// Includes those whose row is not known.
    pub(super) fn matching(&self, topic: &str) -> Vec<&Subscription> {
        self.all.iter().filter(|it| it.row.then != Ok(None) && it.matches(topic)).collect()
    }

    fn decode(rows: &Rows, gap: Option<Gap>) -> Result<Self, StorageError> {
        let mut all = Vec::new();
        for row in &rows.rows {
            let (client_id, filter) = SubscriptionRow::parse_key(&row.key)?;
            let nearest = match &row.then {
                RowState::Present(value) => Some(&value[..]),
                RowState::Absent | RowState::Unknown(_) => {
                    row.before.iter().rev().chain(&row.after).find_map(|it| it.value.as_deref())
                }
            };
            let note = nearest.and_then(SubscriptionRow::note).unwrap_or_default();
            let (own, mount_point) =
                (note.requested.map(|it| it.filter().clone()), note.mount_point);
            let requested = own.clone().filter(|_| matches!(row.then, RowState::Present(_)));
            let own = own.unwrap_or_else(|| filter.clone());
            let row = Past::decode(row, &SubscriptionRow::decode)?;
            all.push(Subscription { client_id, filter, requested, own, mount_point, row });
        }
        Ok(Self { all, is_truncated: rows.is_truncated, gap })
    }
}

pub(super) struct Sessions {
    by_client: BTreeMap<ClientId, Session>,
    /// Stands for a client without rows.
    missing: Session,
}

impl Sessions {
    /// Reads the sessions of `subscribers`, and those of `others` even if they had none then.
    pub(super) async fn read(
        inquiry: &dyn Inquiry,
        moments: &[Moment],
        view: &View,
        decode: DecodeSession,
        subscribers: &BTreeSet<ClientId>,
        others: &BTreeSet<ClientId>,
    ) -> Result<Moments<Self>, HistoryError> {
        let mut wanted = BTreeMap::new();
        for (clients, want) in [(subscribers, Want::IfPresent), (others, Want::Always)] {
            wanted.extend(clients.iter().map(|id| (id.as_str().as_bytes().to_vec(), want)));
        }
        let select = move |key: &[u8]| wanted.get(key).copied().unwrap_or(Want::No);
        let decode = move |rows: &Rows, gap| Self::decode(rows, gap, decode);
        Moments::read(inquiry, moments, view, Table::Sessions, Arc::new(select), Arc::new(decode))
            .await
    }

    fn decode(rows: &Rows, gap: Option<Gap>, decode: DecodeSession) -> Result<Self, StorageError> {
        let mut by_client = BTreeMap::new();
        for row in &rows.rows {
            let client_id = ClientId::new(&String::from_utf8_lossy(&row.key));
            let session = Past::decode(row, &|value| decode(&client_id, value))?;
            by_client.insert(client_id, session);
        }
        let then = gap.or(rows.is_truncated.then_some(Gap::Overflow)).map_or(Ok(None), Err);
        Ok(Self { by_client, missing: Past { before: Vec::new(), then, after: Vec::new() } })
    }

    pub(super) fn of(&self, client_id: &ClientId) -> &Session {
        self.by_client.get(client_id).unwrap_or(&self.missing)
    }
}
