//! Handles SUBSCRIBE and UNSUBSCRIBE, and sets up the subscriptions of a new connection.

use std::sync::Arc;

use sluice_mqtt::codec::{DecodeError, Packet, Suback, Subscribe, Unsuback, Unsubscribe};
use sluice_mqtt::{
    QoS, ReasonCode, ReplayOffset, RetainHandling, SubscriptionOptions, TopicFilter,
};
use sluice_rules::{AutoSubscription, RewriteChange};
use sluice_security::{Decisions, Grant};
use tokio::task::JoinHandle;

use super::change::{Change, Request, Subscribing};
use super::denial::Denial;
use super::pipelined::SubscriptionChange;
use super::resolve::{cause_of_move, rewrite};
use crate::client::conn::{Conn, EndReason};

/// Ends the connection of a v5 client that uses shared subscriptions although CONNACK announced
/// that they are not available (SHR-14).
const SHARES_DISABLED: DecodeError = DecodeError::protocol("shared subscriptions are disabled")
    .with_reason(ReasonCode::SharedSubscriptionsNotSupported);

impl Subscribing {
    pub(crate) fn handler<'a>(&'a self, conn: &'a Arc<Conn>) -> SubscribeHandler<'a> {
        SubscribeHandler { shared: self, conn }
    }
}

/// Changes the subscriptions of one connection.
pub(crate) struct SubscribeHandler<'a> {
    shared: &'a Subscribing,
    conn: &'a Arc<Conn>,
}

impl SubscribeHandler<'_> {
    async fn begin(
        &self,
        changes_groups: bool,
        decisions: Decisions,
    ) -> Result<Change<'_>, EndReason> {
        self.shared.begin(&self.conn.client_id, Some(self.conn), changes_groups, decisions).await
    }

    /// The client's grant, if it has a topic service.
    fn service_grant(&self) -> Option<&Grant> {
        self.conn.grant.as_deref().filter(|grant| grant.has_topic_service())
    }

    /// Asks about the client's own filters, while the keep-alive timer is paused. If the service is
    /// away, and no SUBACK can tell that from a denial, the connection ends, so the client retries.
    async fn ask_service(
        &self,
        grant: &Grant,
        filters: Vec<(TopicFilter, QoS)>,
        can_report_failure: bool,
    ) -> Result<Decisions, EndReason> {
        let Self { shared, conn } = *self;
        shared.forget_old_approvals(&conn.client_id, grant);
        let (transition, rules) = (shared.transition.unsettled(), shared.rules.current());
        let mut lists = vec![rules.rewrites()];
        lists.extend(transition.iter().flat_map(|rules| [rules.before(), rules.after()]));
        let (client, mut wanted) = (conn.rule_client(), Vec::new());
        for (filter, qos) in filters {
            let Ok(own) = conn.mount().filter(&filter) else { continue };
            wanted.extend(
                lists.iter().filter_map(|it| shared.rewritten((grant, &client), it, &own, qos)),
            );
        }
        let _pause = conn.mark_paused();
        let decisions = tokio::select! {
            biased;
            end = conn.ended() => return Err(end),
            decisions = shared.ask_service(grant, &wanted) => decisions,
        };
        if decisions.is_incomplete && !can_report_failure {
            let end = EndReason::Server(ReasonCode::ServerBusy);
            return Err(conn.explained(end, Denial::NoAnswer.text()));
        }
        Ok(decisions)
    }

    /// Stores the subscriptions in one write, answers each packet with a SUBACK, and starts to send
    /// retained messages. No filter may occur in two of the packets.
    pub(crate) async fn subscribe(&self, packets: &[Subscribe]) -> Result<(), EndReason> {
        let mut decisions = Decisions::default();
        if let Some(grant) = self.service_grant() {
            let all = packets.iter().flat_map(|packet| &packet.filters);
            let filters =
                all.filter_map(|it| Some((it.filter.clone().ok()?, it.options.qos))).collect();
            decisions =
                Box::pin(self.ask_service(grant, filters, self.conn.version.is_v5())).await?;
        }
        let mut change = self.begin(changes_groups(packets), decisions).await?;
        let forbids_shares = self.conn.version.is_v5() && !self.shared.config.shared_subscriptions;
        let mut answers = Vec::with_capacity(packets.len());
        for packet in packets {
            if forbids_shares && packet.filters().flatten().any(TopicFilter::is_shared) {
                break;
            }
            let mut properties = packet.user_properties.iter();
            let offset = properties.find(|(name, _)| name == ReplayOffset::PROPERTY);
            let offset = offset.map(|(_, value)| value.as_str());
            let mut codes = Vec::with_capacity(packet.filters.len());
            for requested in &packet.filters {
                codes.push(match &requested.filter {
                    Ok(filter) => self.add(&mut change, filter, requested.options, offset).await,
                    Err(_) => self.deny(None, None, Denial::InvalidFilter),
                });
            }
            answers.push(Suback { packet_id: packet.packet_id, codes, properties: None });
        }
        let is_stored = change.commit().await?;
        let all_are_allowed = answers.len() == packets.len();
        for mut suback in answers {
            for code in suback.codes.iter_mut().filter(|code| !is_stored && !code.is_error()) {
                *code = ReasonCode::UnspecifiedError;
            }
            self.conn.outbox.control(&Packet::Suback(suback));
        }
        change.finish();
        if all_are_allowed { Ok(()) } else { Err(EndReason::ProtocolError(SHARES_DISABLED)) }
    }

    /// Adds a subscription, after expanding, rewriting and mounting its filter. Returns its code
    /// for SUBACK.
    async fn add(
        &self,
        change: &mut Change<'_>,
        filter: &TopicFilter,
        options: SubscriptionOptions,
        offset: Option<&str>,
    ) -> ReasonCode {
        let mount = self.conn.mount();
        let own = match mount.filter(filter) {
            Ok(own) => own,
            Err(_) if mount.is_root() => {
                return self.deny(Some(filter), None, Denial::IncompleteFilter);
            }
            Err(_) => return self.deny(None, None, Denial::Unmountable),
        };
        let (mount, client) = (&self.shared.rule_mount(mount, &own), self.conn.rule_client());
        // In this order, a change that has just settled cannot come with the old rules.
        let (transition, rules) = (self.shared.transition.unsettled(), self.shared.rules.current());
        let (new, requested) = match rewrite(rules.rewrites(), mount, &own, &client) {
            Ok(rewritten) => rewritten.unzip(),
            Err(denial) => return self.deny(Some(&own), None, denial),
        };
        let succeeds = &self.stored_as(change, &own);
        let (replaced, new) = (new.is_some().then_some(filter), new.unwrap_or_else(|| own.clone()));
        let request = Request { filter: new.clone(), options, requested, offset, succeeds };
        let qos = match change.add(request).await {
            Ok(qos) => qos,
            Err(denial) => return self.deny(Some(&new), replaced, denial),
        };
        if let Some(rules) = transition.filter(|_| !new.is_replay()) {
            Box::pin(self.add_other_form(change, &rules, &own, &new, options)).await;
        } else {
            // An old group may have a backlog, which would end with its last member.
            for old in succeeds.iter().filter(|old| **old != new && !old.is_shared()) {
                let cause = cause_of_move(mount, &own, &new, None, rules.rewrites());
                change.delete_moved(old, &new, &cause);
            }
        }
        granted_code(qos)
    }

    /// While the rewrite rules change, a subscription needs the filters of both lists.
    async fn add_other_form(
        &self,
        change: &mut Change<'_>,
        rules: &RewriteChange,
        own: &TopicFilter,
        added: &TopicFilter,
        options: SubscriptionOptions,
    ) {
        let mount = &self.shared.rule_mount(self.conn.mount(), own);
        let client = self.conn.rule_client();
        for list in [rules.before(), rules.after()] {
            let Ok(rewritten) = rewrite(list, mount, own, &client) else { continue };
            let (filter, requested) = rewritten.unzip();
            let filter = filter.unwrap_or_else(|| own.clone());
            let is_free = !change.has(&filter) || self.stored_as(change, own).contains(&filter);
            if filter != *added && is_free && !filter.is_replay() {
                // Both forms take one place in the client's limits.
                let succeeds: &[TopicFilter] =
                    if change.has(&filter) { &[] } else { std::slice::from_ref(added) };
                let request = Request { filter, options, requested, offset: None, succeeds };
                // The last step of the change tries again, and records a denial.
                change.add_moved(request).await.ok();
            }
        }
    }

    /// The stored filters of the subscription that the client knows as `own`.
    fn stored_as(&self, change: &Change<'_>, own: &TopicFilter) -> Vec<TopicFilter> {
        let mut stored = self.conn.outbox.rewritten_filters(own);
        if change.options(own).is_some() && change.requested(own).is_none() {
            stored.push(own.clone());
        }
        stored
    }

    /// Records the denial, and returns its code for SUBACK. `replaced` is the client's own filter,
    /// if a rule has rewritten it.
    fn deny(
        &self,
        filter: Option<&TopicFilter>,
        replaced: Option<&TopicFilter>,
        denial: Denial,
    ) -> ReasonCode {
        let text =
            replaced.map(|own| format!("{} (rewritten from {:.128})", denial.text(), own.as_str()));
        let text = text.as_deref().unwrap_or(denial.text());
        self.shared.events.record_denial(self.conn, filter, denial.code(), text);
        // MQTT 3.x has only one failure code, 0x80.
        if self.conn.version.is_v5() { denial.code() } else { ReasonCode::UnspecifiedError }
    }

    /// Deletes the subscriptions in one write, and answers each packet with an UNSUBACK.
    pub(crate) async fn unsubscribe(&self, packets: &[Unsubscribe]) -> Result<(), EndReason> {
        let mut change = self.begin(changes_groups(packets), Decisions::default()).await?;
        let mut codes = Vec::new();
        for filter in packets.iter().flat_map(Unsubscribe::filters) {
            let own = filter.and_then(|filter| self.conn.mount().filter(filter).ok());
            let stored = own.map(|own| self.stored_as(&change, &own));
            codes.push(match stored.map(|all| all.iter().filter(|it| change.delete(it)).count()) {
                None => ReasonCode::TopicFilterInvalid,
                Some(0) => ReasonCode::NoSubscriptionExisted,
                Some(_) => ReasonCode::Success,
            });
        }
        if !change.commit().await? {
            if !self.conn.version.is_v5() {
                // An MQTT 3.x UNSUBACK has no reason codes, so it would report success.
                return Err(not_stored(&change));
            }
            for code in codes.iter_mut().filter(|code| **code == ReasonCode::Success) {
                *code = ReasonCode::UnspecifiedError;
            }
        }
        let mut remaining_codes = codes.into_iter();
        for packet in packets {
            let codes = remaining_codes.by_ref().take(packet.filters.len()).collect();
            let unsuback = Unsuback { packet_id: packet.packet_id, codes, properties: None };
            self.conn.outbox.control(&Packet::Unsuback(unsuback));
        }
        Ok(())
    }

    /// Resumes the session's replays, and applies the rules that subscribe each client. The client
    /// cannot be told of a failed write, so that ends the connection.
    pub(crate) async fn connected(&self) {
        let mut stored = self.shared.filters(&self.conn.client_id);
        stored.retain(|filter| filter.is_replay() || filter.has_queue_prefix());
        let rules = self.shared.rules.current();
        if !(stored.is_empty() && rules.auto_subscriptions().is_empty())
            && let Err(end) = Box::pin(self.set_up(&stored, rules.auto_subscriptions())).await
        {
            self.conn.end(end);
        }
    }

    async fn set_up(
        &self,
        stored: &[TopicFilter],
        rules: &[AutoSubscription],
    ) -> Result<(), EndReason> {
        let mut wanted: Vec<_> = rules.iter().filter_map(|rule| self.apply_rule(rule)).collect();
        let has_group = stored.iter().chain(wanted.iter().map(|(filter, _)| filter)).any(is_group);
        let mut decisions = Decisions::default();
        if let Some(grant) = self.service_grant() {
            let mut filters: Vec<_> =
                wanted.iter().map(|(it, options)| (it.clone(), options.qos)).collect();
            for old in self.shared.stored(&self.conn.client_id) {
                // See `merged_options`.
                let own = self.conn.mount().own_filter(old.own());
                filters
                    .iter_mut()
                    .filter(|it| Some(&it.0) == own.as_ref())
                    .for_each(|it| it.1 = it.1.max(old.qos));
                if old.filter.has_queue_prefix() {
                    filters.push((old.filter, old.qos));
                }
            }
            decisions = self.ask_service(grant, filters, false).await?;
        }
        let mut change = self.begin(has_group, decisions).await?;
        for filter in stored {
            if filter.is_replay() {
                change.resume_replay(self.conn, filter);
            } else if let Some(options) = change.options(filter) {
                // An earlier release or an import has stored `$queue/` as an ordinary filter.
                change.delete(filter);
                wanted.push((filter.clone(), options));
            }
        }
        for (filter, options) in wanted {
            let Some(options) = self.merged_options(&change, &filter, options) else { continue };
            self.add(&mut change, &filter, options, None).await;
        }
        if !change.commit().await? {
            return Err(not_stored(&change));
        }
        change.finish();
        Ok(())
    }

    /// A rule must not weaken a subscription that the client has made, so it can only raise its QoS.
    /// Returns `None` if there is nothing to store, and no retained messages are due.
    fn merged_options(
        &self,
        change: &Change<'_>,
        filter: &TopicFilter,
        wanted: SubscriptionOptions,
    ) -> Option<SubscriptionOptions> {
        let global = self.conn.mount().filter(filter).ok();
        let stored = global.and_then(|own| self.stored_as(change, &own).pop());
        let Some(own) = stored.and_then(|stored| change.options(&stored)) else {
            return Some(wanted);
        };
        let (qos, retain_handling) = (own.qos.max(wanted.qos), wanted.retain_handling);
        (qos != own.qos || retain_handling == RetainHandling::SendAtSubscribe)
            .then_some(SubscriptionOptions { qos, retain_handling, ..own })
    }

    fn apply_rule(&self, rule: &AutoSubscription) -> Option<(TopicFilter, SubscriptionOptions)> {
        match rule.filter_for(&self.conn.rule_client()) {
            Ok(filter) => Some((filter, rule.options())),
            Err(error) => {
                let (code, text) =
                    (ReasonCode::TopicFilterInvalid, format!("auto-subscribe: {error}"));
                self.shared.events.record_denial(self.conn, None, code, &text);
                None
            }
        }
    }

    /// Call this when the connection has ended. Returns its replay tasks, which finish when they
    /// have stored their positions.
    pub(crate) fn disconnected(&self) -> Vec<JoinHandle<()>> {
        self.shared.replays.take(self.conn)
    }
}

fn is_group(filter: &TopicFilter) -> bool {
    filter.is_shared() || filter.has_queue_prefix()
}

fn changes_groups<P: SubscriptionChange>(packets: &[P]) -> bool {
    packets.iter().flat_map(P::filters).flatten().any(is_group)
}

fn not_stored(change: &Change<'_>) -> EndReason {
    if change.owns_session() { EndReason::StorageFailed } else { EndReason::TakenOver }
}

fn granted_code(qos: QoS) -> ReasonCode {
    match qos {
        QoS::AtMostOnce => ReasonCode::Success,
        QoS::AtLeastOnce => ReasonCode::GrantedQoS1,
        QoS::ExactlyOnce => ReasonCode::GrantedQoS2,
    }
}
