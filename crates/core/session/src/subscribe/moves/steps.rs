//! Takes one session through a step of a move. Repeating a step does no harm.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sluice_limits::BATCH_BYTES;
use sluice_mqtt::ClientId;
use sluice_mqtt::mount::Mount;
use sluice_rules::{Client, RewriteChange};
use sluice_security::{Decisions, Grant};
use tokio::time::timeout;

use super::impact::{AffectedKind, Impact};
use super::plan::{Move, Planner};
use crate::client::conn::{Conn, mount_of};
use crate::subscribe::change::{Change, Request, Subscribing};
use crate::subscribe::resolve::cause_of_move;

/// A busy session must not keep its node from answering for the others.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Step {
    Preview,
    AddNew,
    /// Members leave only these groups, because a group without members loses its messages.
    RemoveOld {
        drained_groups: BTreeSet<String>,
    },
}

struct Details {
    conn: Option<Arc<Conn>>,
    grant: Option<Arc<Grant>>,
    username: Option<String>,
    has_owner: bool,
    will_topic: Option<String>,
}

impl Subscribing {
    /// Returns `None` if this node does not own the session, or the step must be repeated.
    /// Cancel safe: no.
    pub(crate) async fn move_subscriptions(
        &self,
        client_id: &ClientId,
        rules: &RewriteChange,
        step: &Step,
    ) -> Option<Impact> {
        let details = timeout(LOCK_TIMEOUT, self.details(client_id)).await.ok()??;
        let conn = details.conn.as_ref();
        let has_groups = self.filters(client_id).iter().any(|filter| filter.is_shared());
        let decisions =
            timeout(LOCK_TIMEOUT, self.ask_about_moves(client_id, rules, &details)).await;
        let decisions = decisions.ok().filter(|decisions| !decisions.is_incomplete)?;
        let change =
            timeout(LOCK_TIMEOUT, self.begin(client_id, conn, has_groups, decisions)).await;
        let mut change = change.ok()?.ok().filter(Change::owns_session)?;
        let (id, address) = (client_id.as_str(), conn.and_then(|conn| conn.peer.address));
        let own_id = change.mount().own_client_id(id)?;
        let client = Client { id: own_id, username: details.username.as_deref(), address };

        let mut impact = impact_on_publishing(&change, rules, id, &client, &details);
        let (is_connected, has_owner) = (conn.is_some(), details.has_owner);
        let planner =
            Planner { shared: self, rules, global_id: id, client, is_connected, has_owner };
        for next in planner.plan(&mut change, &mut impact.staying).await {
            let Move { own, target, .. } = &next;
            let (kind, origin) = (AffectedKind::Subscription, next.origin().as_str());
            let mount = self.rule_mount(change.mount(), own);
            let cause = cause_of_move(&mount, own, target, Some(rules.before()), rules.after());
            if let Err(obstacle) = take_step(&mut change, &next, step, &cause).await {
                impact.staying.push(kind, id, own.as_str(), &format!("{obstacle} ({target})"));
                if matches!(step, Step::RemoveOld { .. }) {
                    let origin = change.unmounted(next.origin()).to_string();
                    let reason = format!("not moved from {origin:.128} {cause}: {obstacle}");
                    self.events.record_unmoved(client_id, conn.map(Arc::as_ref), target, &reason);
                }
                continue;
            }
            impact.moved.push(kind, id, origin, target.as_str());
            for group in next.old_filters().filter(|filter| filter.is_shared()) {
                impact.groups.insert(group.to_string(), target.to_string());
            }
            // In a cluster, a write must fit into one record.
            if change.unstored_bytes() > BATCH_BYTES / 2 && !change.commit_part().await {
                return None;
            }
        }
        change.commit_part().await.then_some(impact)
    }

    /// Asks the topic service about the subscriptions that get another filter.
    async fn ask_about_moves(
        &self,
        client_id: &ClientId,
        rules: &RewriteChange,
        details: &Details,
    ) -> Decisions {
        let Some(grant) = details.grant.as_deref().filter(|grant| grant.has_topic_service()) else {
            return Decisions::default();
        };
        let id = mount_of(Some(grant)).own_client_id(client_id.as_str()).unwrap_or_default();
        let address = details.conn.as_ref().and_then(|conn| conn.peer.address);
        let client = Client { id, username: details.username.as_deref(), address };
        let mut moved = Vec::new();
        for old in self.stored(client_id) {
            let new = self.rewritten((grant, &client), rules.after(), old.own(), old.qos);
            moved.extend(
                new.filter(|new| new.filter != old.filter || new.requested != old.requested),
            );
        }
        self.ask_service(grant, &moved).await
    }

    async fn details(&self, client_id: &ClientId) -> Option<Details> {
        let mut locked = self.registry.lock(client_id).await;
        let session = locked.session().as_ref()?;
        let username = match &session.grant {
            Some(grant) => grant.verified_username(),
            None => session.owner.as_deref().and_then(|owner| {
                // An owner names its tenant as a client ID does.
                Mount::of_client(owner).own_client_id(owner)?.strip_prefix("user:")
            }),
        };
        Some(Details {
            conn: session.conn.clone(),
            grant: session.grant.clone(),
            username: username.map(str::to_owned),
            has_owner: session.owner.is_some(),
            will_topic: session.will.as_ref().map(|will| will.view().topic),
        })
    }
}

fn impact_on_publishing(
    change: &Change<'_>,
    rules: &RewriteChange,
    global_id: &str,
    client: &Client<'_>,
    details: &Details,
) -> Impact {
    let mut impact = Impact::default();
    if let Some(grant) = change.grant()
        && let Some((old, new)) = rules.denied_topic(client, |topic| grant.may_publish(topic))
        && grant.checks_rewritten(&new)
    {
        let reason = format!("the client's topic rules deny new topics such as {new}");
        impact.staying.push(AffectedKind::Publisher, global_id, &old, &reason);
    }
    if let Some(topic) = &details.will_topic
        && let Some(own) = change.mount().own_topic(topic)
        && rules.cut_off(own, own, Some(client)).is_some()
    {
        let reason = "it keeps this topic until the client connects again";
        impact.staying.push(AffectedKind::Will, global_id, topic, reason);
    }
    impact
}

/// Fails with the reason why the subscription stays.
async fn take_step(
    change: &mut Change<'_>,
    next: &Move,
    step: &Step,
    cause: &str,
) -> Result<(), &'static str> {
    next.obstacle.map_or(Ok(()), Err)?;
    let kept = if next.has_target() { &next.target } else { next.origin() };
    let Some(options) = change.options(kept) else { return Ok(()) };
    let (filter, requested) = (next.target.clone(), next.requested.clone());
    let request = Request { filter, options, requested, offset: None, succeeds: &next.stored };
    let must_add = match step {
        Step::Preview => false,
        Step::AddNew => !next.has_target(),
        Step::RemoveOld { .. } => !change.is_stored(&request),
    };
    if must_add {
        change.add_moved(request).await.map_err(|denial| denial.text())?;
    }
    if let Step::RemoveOld { drained_groups } = step {
        for old in next.old_filters() {
            if !old.is_shared() || drained_groups.contains(old.as_str()) {
                change.delete_moved(old, &next.target, cause);
            }
        }
    }
    Ok(())
}
