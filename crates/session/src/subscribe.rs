//! Handles SUBSCRIBE and UNSUBSCRIBE. Changed subscriptions are stored and in effect before the
//! client receives an answer (docs/decisions/002).

use std::collections::HashSet;
use std::sync::Arc;

use sluice_delivery::SessionHandle;
use sluice_limits::{FILTERS_PER_PACKET, PENDING_REPLAYS};
use sluice_mqtt::codec::{
    DecodeError, Packet, Suback, Subscribe, SubscribeFilter, Unsuback, Unsubscribe,
};
use sluice_mqtt::{
    ClientId, ProtocolVersion, QoS, ReasonCode, RetainHandling, TopicFilter, is_client_event,
};
use sluice_routing::{GroupReservation, SubscriptionRow, subscription_bytes};
use sluice_storage::{AppendOutcome, Durability, Row, Table, pending_append};
use sluice_telemetry::metrics;

use super::config::TopicRestriction;
use super::conn::{Conn, EndReason};
use super::context::Context;
use super::groups;
use super::pipelined::SubscriptionChange;
use super::registry::Locked;
use super::retained_replay::replay;

// The decoder enforces this limit, but cannot depend on the crate that defines it.
const _: () = assert!(FILTERS_PER_PACKET == sluice_mqtt::codec::MAX_FILTERS);

/// Ends the connection of a v5 client that uses shared subscriptions although CONNACK announced
/// that they are not available (SHR-14).
const SHARES_DISABLED: DecodeError = DecodeError::protocol("shared subscriptions are disabled")
    .with_reason(ReasonCode::SharedSubscriptionsNotSupported);

/// The filters that the current packets have added or deleted so far.
type HandledFilters<'a> = HashSet<&'a TopicFilter, ahash::RandomState>;

/// How many more subscriptions the client may add, and how much more memory they may use.
struct Allowance {
    subscriptions: usize,
    /// Subscriptions whose filter contains the `+` wildcard.
    plus_filters: usize,
    shared_filters: usize,
    bytes: u64,
    /// Whether a subscription may start a replay of retained messages. `false` while too many of
    /// the client's earlier replays are waiting.
    may_replay: bool,
}

impl Allowance {
    /// Returns the allowance that remains after one subscription, or `None` if a limit is reached.
    fn after(&self, filter: &TopicFilter) -> Option<Self> {
        let subscriptions = self.subscriptions.checked_sub(1)?;
        let bytes = self.bytes.checked_sub(subscription_bytes(filter))?;
        let plus_filters = self.plus_filters.checked_sub(filter.plain().contains('+').into())?;
        let shared_filters = self.shared_filters.checked_sub(filter.is_shared().into())?;
        Some(Self { subscriptions, plus_filters, shared_filters, bytes, ..*self })
    }
}

/// Handles SUBSCRIBE and UNSUBSCRIBE for one connection.
pub(crate) struct SubscribeHandler<'a> {
    pub(crate) context: &'a Arc<Context>,
    pub(crate) conn: &'a Arc<Conn>,
}

impl SubscribeHandler<'_> {
    fn client_id(&self) -> &ClientId {
        &self.conn.client_id
    }

    fn durability(&self) -> Durability {
        // In a cluster, all subscriptions are durable, because nodes that start later must find
        // them, too.
        let durable = self.conn.persistent || self.context.is_cluster();
        if durable { Durability::Durable } else { Durability::Unsynced }
    }

    /// Locks the session while its subscriptions change. A row from this connection therefore
    /// cannot follow the claim of a newer connection to this node, and the session cannot end while
    /// a row is being stored. The lock is held no longer than the timeout of one append.
    async fn lock(&self) -> Result<Locked<'_>, EndReason> {
        let locked = self.context.registry.lock(self.client_id()).await;
        if locked.is_current(self.conn) { Ok(locked) } else { Err(EndReason::TakenOver) }
    }

    /// Stores the subscriptions in one write, answers each packet with a SUBACK, and starts to send
    /// retained messages. No filter may occur in two of the packets.
    pub(crate) async fn subscribe(&self, packets: &[Subscribe]) -> Result<(), EndReason> {
        let _locked = self.lock().await?;
        let is_v5 = self.conn.version == ProtocolVersion::V5;
        let forbids_shares = is_v5 && !self.context.config.shared_subscriptions;
        let is_allowed = |packet: &&Subscribe| {
            !(forbids_shares && packet.filters().flatten().any(TopicFilter::is_shared))
        };
        let handle = self.context.session_handles.ensure(self.client_id());
        let mut answers = Vec::with_capacity(packets.len());
        let mut rows = Vec::new();
        let mut new_filters = HashSet::default();
        let mut allowance = self.allowance(&handle);
        let mut new_groups = self.context.groups.reserve_new_groups(handle.id());
        for packet in packets.iter().take_while(is_allowed) {
            let mut codes = Vec::with_capacity(packet.filters.len());
            let mut retained_filters = Vec::new();
            for requested in &packet.filters {
                let checked = self.check(
                    requested,
                    &handle,
                    &mut new_filters,
                    &mut allowance,
                    &mut new_groups,
                );
                codes.push(match checked {
                    Ok(filter) => {
                        rows.push(self.row(requested, filter, &handle));
                        retained_filters.extend(self.retained_filter(requested, filter, &handle));
                        granted_code(requested.options.qos)
                    }
                    Err(reason) if is_v5 => reason,
                    // MQTT 3.x has only one failure code, 0x80.
                    Err(_) => ReasonCode::UnspecifiedError,
                });
            }
            let retained = (!retained_filters.is_empty())
                .then(|| (retained_filters, self.conn.outbox.begin_retained_replay()));
            answers
                .push((Suback { packet_id: packet.packet_id, codes, properties: None }, retained));
        }
        let is_stored = rows.is_empty() || self.put(rows).await;
        drop(new_groups);
        self.context.update_group_gauge(self.conn);
        let all_are_allowed = answers.len() == packets.len();
        for (mut suback, retained) in answers {
            if !is_stored {
                for code in suback.codes.iter_mut().filter(|code| !code.is_error()) {
                    *code = ReasonCode::UnspecifiedError;
                }
            }
            self.conn.outbox.control(&Packet::Suback(suback));
            if let Some((filters, sender)) = retained.filter(|_| is_stored) {
                replay(self.context, self.conn, handle.id(), filters, sender);
            }
        }
        if all_are_allowed { Ok(()) } else { Err(EndReason::ProtocolError(SHARES_DISABLED)) }
    }

    fn allowance(&self, handle: &SessionHandle) -> Allowance {
        let config = &self.context.config;
        let subscriptions = &self.context.subscriptions;
        let count = subscriptions.count(handle.id());
        let max_count = config.max_subscriptions_per_client.unwrap_or(usize::MAX);
        let max_plus_filters = config.max_plus_filters.unwrap_or(usize::MAX);
        let max_shared = config.max_shared_filters.unwrap_or(usize::MAX);
        let max_bytes = config.sessions_max_bytes.map_or(u64::MAX, |max| max.per_client);
        let free_bytes = max_bytes.saturating_sub(subscriptions.bytes_of(handle.id()));
        Allowance {
            subscriptions: max_count.saturating_sub(count),
            plus_filters: max_plus_filters
                .saturating_sub(subscriptions.count_plus_filters(handle.id())),
            shared_filters: max_shared.saturating_sub(subscriptions.count_shared(handle.id())),
            bytes: free_bytes.min(self.context.free_bytes()),
            // If too many replays are waiting, subscriptions that need a replay are refused.
            // Pausing reads instead could deadlock, because a replay may be waiting for the
            // client's acknowledgements.
            may_replay: self.conn.replays.len() <= count + PENDING_REPLAYS,
        }
    }

    /// Returns the filter if the client may subscribe to it, or else the reason code for SUBACK.
    /// Deducts a new subscription from `allowance`, and adds a new shared group to `new_groups`.
    fn check<'f>(
        &self,
        requested: &'f SubscribeFilter,
        handle: &SessionHandle,
        new_filters: &mut HandledFilters<'f>,
        allowance: &mut Allowance,
        new_groups: &mut GroupReservation<'_>,
    ) -> Result<&'f TopicFilter, ReasonCode> {
        let filter = requested.filter.as_ref().map_err(|_| ReasonCode::TopicFilterInvalid)?;
        // An anonymous client has no grant (set of permissions). It may subscribe to anything
        // except the connect and disconnect events under `$SYS`.
        let is_allowed = match &self.conn.grant {
            Some(grant) => grant.may_subscribe(filter.plain()),
            None => !is_client_event(filter.plain()),
        };
        if !is_allowed {
            metrics::AUTHORIZATION_SUBSCRIBE.inc();
            return Err(ReasonCode::NotAuthorized);
        }
        match self.context.config.restriction_of(filter) {
            Some(TopicRestriction::TooManyLevels | TopicRestriction::RootWildcard) => {
                return Err(ReasonCode::TopicFilterInvalid);
            }
            Some(TopicRestriction::SharedSubscription) => {
                return Err(ReasonCode::SharedSubscriptionsNotSupported);
            }
            None => {}
        }
        if filter.is_shared() {
            self.check_share(filter)?;
            if self.context.subscriptions.collides_with_group(filter) {
                return Err(ReasonCode::TopicFilterInvalid);
            }
        }
        if !allowance.may_replay && self.retained_filter(requested, filter, handle).is_some() {
            return Err(ReasonCode::QuotaExceeded);
        }
        // A filter that occurs twice in one packet is one subscription.
        let is_new = self.context.subscriptions.get(handle.id(), filter).is_none();
        if is_new && !new_filters.contains(filter) {
            let remaining = allowance.after(filter).ok_or(ReasonCode::QuotaExceeded)?;
            if !new_groups.try_add(filter) {
                return Err(ReasonCode::QuotaExceeded);
            }
            *allowance = remaining;
            new_filters.insert(filter);
        }
        Ok(filter)
    }

    /// If `mqtt.shared-subscriptions.app-without-entity` is `false`, APPLICATION clients may use
    /// only shared subscriptions that an administrator has created (SHR-4).
    fn check_share(&self, filter: &TopicFilter) -> Result<(), ReasonCode> {
        let config = &self.context.config;
        let needs_registration =
            self.conn.application.is_some() && !config.allow_unregistered_app_shares;
        if needs_registration && self.context.subscriptions.shared().find(filter).is_none() {
            return Err(ReasonCode::TopicFilterInvalid);
        }
        Ok(())
    }

    fn row(
        &self,
        requested: &SubscribeFilter,
        filter: &TopicFilter,
        handle: &SessionHandle,
    ) -> Row {
        // A replaced subscription keeps its start offset, so that no message is missed
        // (MQTT-3.8.4-4).
        let since = self.context.subscriptions.get(handle.id(), filter).map(|entry| entry.since);
        let row = SubscriptionRow {
            options: requested.options,
            incarnation: self.conn.incarnation,
            since,
        };
        Row {
            table: Table::Subscriptions,
            key: SubscriptionRow::key(self.client_id(), filter),
            value: Some(row.encode()),
        }
    }

    /// Returns the filter if the client must receive retained messages for it (MQTT-3.3.1-9, -10,
    /// -11). Shared subscriptions never receive them (MQTT 5, section 4.8.2).
    fn retained_filter(
        &self,
        requested: &SubscribeFilter,
        filter: &TopicFilter,
        handle: &SessionHandle,
    ) -> Option<TopicFilter> {
        let exists = || self.context.subscriptions.get(handle.id(), filter).is_some();
        let is_required = !filter.is_shared()
            && match requested.options.retain_handling {
                RetainHandling::SendAtSubscribe => true,
                RetainHandling::SendIfNew => !exists(),
                RetainHandling::DoNotSend => false,
            };
        is_required.then(|| filter.clone())
    }

    /// Stores the rows. Returns `false` if they are not stored, if the outcome is in doubt, or if a
    /// connection to another node has claimed the session meanwhile.
    async fn put(&self, mut rows: Vec<Row>) -> bool {
        let epoch = self.conn.epoch;
        if self.context.directory.is_some() {
            // Add the connection's epoch to each subscription row, so that the nodes can ignore a
            // row that follows a newer claim in the log.
            let with_epoch = |row: Row| {
                let is_subscription = row.table == Table::Subscriptions;
                if is_subscription { SubscriptionRow::with_epoch(row, epoch) } else { row }
            };
            rows = rows.into_iter().map(with_epoch).collect();
        }
        let (callback, mut pending) = pending_append();
        // In the log, a subscription must not come between a retained PUBLISH and its table row: it
        // would be too late to receive the message live, and its replay would miss the row.
        self.context.retained.with_exclusive_order_lock(|| {
            self.context.tables.put(rows, self.durability(), callback, 0);
        });
        let wait = tokio::time::timeout(self.context.config.append_timeout, pending.outcome());
        matches!(wait.await, Ok(AppendOutcome::Stored(_))) && self.owns_session()
    }

    /// Returns `false` if this cluster node has read a newer claim of the session from the log.
    fn owns_session(&self) -> bool {
        let directory = self.context.directory.as_ref();
        directory.is_none_or(|directory| directory.epoch(self.client_id()) == Some(self.conn.epoch))
    }

    fn deletion(&self, filter: &TopicFilter) -> Row {
        let client_id = self.client_id();
        match self.context.directory {
            Some(_) => SubscriptionRow::deletion(client_id, filter, self.conn.incarnation),
            None => {
                let key = SubscriptionRow::key(client_id, filter);
                Row { table: Table::Subscriptions, key, value: None }
            }
        }
    }

    /// Deletes the subscriptions in one write, and answers each packet with an UNSUBACK.
    pub(crate) async fn unsubscribe(&self, packets: &[Unsubscribe]) -> Result<(), EndReason> {
        let mut locked = self.lock().await?;
        let handle = self.context.session_handles.ensure(self.client_id());
        let mut rows = Vec::new();
        let mut deleted = HandledFilters::default();
        let mut codes = Vec::new();
        for filter in packets.iter().flat_map(|packet| &packet.filters) {
            codes.push(match filter {
                Err(_) => ReasonCode::TopicFilterInvalid,
                Ok(filter) if self.context.subscriptions.get(handle.id(), filter).is_none() => {
                    ReasonCode::NoSubscriptionExisted
                }
                Ok(filter) if !deleted.insert(filter) => ReasonCode::NoSubscriptionExisted,
                Ok(filter) => {
                    rows.push(self.deletion(filter));
                    ReasonCode::Success
                }
            });
        }
        if deleted.iter().any(|filter| filter.is_shared())
            && self.durability() == Durability::Durable
            && let Some(session) = locked.session()
        {
            // `has_left_group` records that the client may still hold messages of the shared group.
            // One write stores the flag and the deletions, so a crash cannot separate them.
            session.has_left_group = true;
            rows.insert(0, session.row(&self.context.node.0).row(self.client_id()));
            groups::track_former_member(self.context, self.client_id());
        }
        if !rows.is_empty() && !self.put(rows).await {
            if !self.conn.version.is_v5() {
                // An MQTT 3.x UNSUBACK has no reason codes, so it would report success.
                return Err(if self.owns_session() {
                    EndReason::StorageFailed
                } else {
                    EndReason::TakenOver
                });
            }
            for code in codes.iter_mut().filter(|code| **code == ReasonCode::Success) {
                *code = ReasonCode::UnspecifiedError;
            }
        }
        self.context.update_group_gauge(self.conn);
        let mut remaining_codes = codes.into_iter();
        for packet in packets {
            let codes = remaining_codes.by_ref().take(packet.filters.len()).collect();
            let unsuback = Unsuback { packet_id: packet.packet_id, codes, properties: None };
            self.conn.outbox.control(&Packet::Unsuback(unsuback));
        }
        Ok(())
    }
}

fn granted_code(qos: QoS) -> ReasonCode {
    match qos {
        QoS::AtMostOnce => ReasonCode::Success,
        QoS::AtLeastOnce => ReasonCode::GrantedQoS1,
        QoS::ExactlyOnce => ReasonCode::GrantedQoS2,
    }
}
