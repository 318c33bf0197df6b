//! The rules of a claim: whether it takes effect, whether it resumes the session, and which Wills
//! it makes due. A single node and a cluster use the same rules.

use std::num::NonZeroU32;
use std::sync::Arc;

use sluice_mqtt::ClientId;
use sluice_storage::{Epoch, Incarnation, Row};
use sluice_telemetry::clock;

use super::format::{ClaimFields, ClientDetails, SessionRow, Stamp};
use super::report::Report;
use super::will::PendingWill;

/// The epoch that a claim expects if its node knows of no session for the client (see
/// [`Claim::expecting`]).
const NO_SESSION: Epoch = Epoch::MAX;

/// The row with which a connection asks to become the owner of its session.
#[derive(Clone, Debug)]
pub(crate) struct Claim(pub(super) SessionRow);

impl Claim {
    /// Turns a row into a claim. [`Self::evaluate`] sets its epoch and its incarnation.
    pub(crate) fn new(mut row: SessionRow, clean_start: bool) -> Self {
        (row.incarnation, row.epoch) = (Incarnation::NONE, Epoch::NONE);
        row.claim = Some(ClaimFields { clean_start, at_ms: clock::wall_ms() });
        Self(row)
    }

    pub(crate) fn with_client(self, client: ClientDetails) -> Self {
        Self(SessionRow { client: Some(Box::new(client)), ..self.0 })
    }

    pub(crate) fn with_report(self, report: Report) -> Self {
        Self(self.0.with_report(report))
    }

    pub(crate) fn with_queue_limit(self, limit: Option<NonZeroU32>) -> Self {
        Self(self.0.with_queue_limit(limit))
    }

    /// When the client connected. In a cluster, the other nodes see the same time.
    pub(crate) fn connected_ms(&self) -> u64 {
        self.0.client.as_ref().map_or_else(clock::wall_ms, |client| client.connected_ms)
    }

    /// The identity that will own the session.
    pub(crate) fn owner(&self) -> Option<&Arc<str>> {
        self.0.owner.as_ref()
    }

    pub(crate) fn has_connection(&self) -> bool {
        self.0.offline_since_ms.is_none()
    }

    pub(crate) fn has_will(&self) -> bool {
        self.0.will.is_some()
    }

    pub(crate) fn row(&self, client_id: &ClientId) -> Row {
        self.0.row(client_id)
    }

    /// Whether this claim would resume the session `known`.
    pub(crate) fn would_resume(&self, known: &SessionRow) -> bool {
        let clean_start = self.0.claim.is_some_and(|claim| claim.clean_start);
        !clean_start && (known.expiry_s > 0 || is_transfer_only(&self.0))
    }

    /// Like [`SessionRow::stamped`], but discards the Will of the connection with the epoch
    /// `denied`.
    pub(crate) fn stamped(self, denied: Option<Epoch>) -> Self {
        let stamp = Stamp { at_ms: clock::wall_ms(), denied, exchanges: None };
        Self(SessionRow { stamp: Some(Box::new(stamp)), ..self.0 })
    }

    /// Makes the claim conditional: it takes effect only if the session has no claim newer than
    /// `epoch`. `None` means that this node knows of no session. Claims written by earlier builds
    /// are unconditional.
    pub(crate) fn expecting(mut self, epoch: Option<Epoch>) -> Self {
        self.0.epoch = epoch.unwrap_or(NO_SESSION);
        self
    }

    /// Whether the session has a claim that the claiming node did not know of. This can happen if a
    /// claim is stored late: for example, that node refused the CONNECT after a timeout, and the
    /// client has reconnected since. An unconditional claim (epoch 0) is never outdated.
    fn is_outdated(&self, known: &SessionRow) -> bool {
        self.0.epoch == NO_SESSION || self.0.epoch.is_before(known.epoch)
    }

    /// Applies this claim to the previous row `before`, and returns the session's new row. Used
    /// both on a single node and in a cluster. Returns `None` if the claim has no effect: the
    /// session belongs to another identity, or has a claim that the claiming node did not know of.
    ///
    /// This does not check whether the session has expired, because the clocks of the nodes may
    /// differ. The node that owns the session deletes it when it expires.
    pub(crate) fn evaluate(self, before: Option<&SessionRow>, epoch: Epoch) -> Option<SessionRow> {
        if let Some(before) = before
            && (before.belongs_to_another_user(self.owner()) || self.is_outdated(before))
        {
            return None;
        }
        let resumes = before.is_some_and(|before| self.would_resume(before));
        let Self(mut row) = self;
        let claim = row.claim.take()?;
        (row.incarnation, row.epoch) = (Incarnation::starting_with(epoch), epoch);
        let earlier = match before {
            Some(before) if row.report.is_watching() => before.watching_report(),
            Some(before) => before.report.clone(),
            None => Report::default(),
        };
        row.report = earlier.followed_by(row.report, epoch, claim.at_ms);
        let Some(before) = before else { return Some(row) };
        if resumes {
            row.incarnation = before.incarnation;
            if is_transfer_only(&row) {
                row.expiry_s = before.expiry_s;
            }
            // The client type determines where the messages of the session are stored.
            row = row.with_application(before.is_application());
            row = row.with_left_group(before.has_left_group());
        }
        let mut wills = wills_after_claim(before, resumes, claim.at_ms);
        let denied = row.stamp.as_ref().and_then(|stamp| stamp.denied);
        wills.retain(|pending| Some(pending.epoch) != denied);
        Some(row.with_pending_wills(wills))
    }
}

/// Whether the claim that led from `before` to `after` has discarded a Will that was due.
pub(crate) fn has_denied_will(before: &SessionRow, after: &SessionRow) -> bool {
    let Some(&Stamp { at_ms, denied: Some(denied), .. }) = after.stamp.as_deref() else {
        return false;
    };
    let resumes = before.incarnation == after.incarnation;
    before.will.is_some()
        && wills_after_claim(before, resumes, at_ms).iter().any(|will| will.epoch == denied)
}

/// Whether a claim only moves the session to another node. The log of an earlier release can
/// contain such claims.
fn is_transfer_only(row: &SessionRow) -> bool {
    row.offline_since_ms.is_some() && row.expiry_s == 0
}

/// Returns the Wills that are to be published when another connection claims the session.
///
/// A Will is published in three cases: the session ends, the Will's delay is over, or the Will
/// has no delay and the claim displaces its connection. The Will is cancelled if the client
/// resumes the session before the delay is over (MQTT-3.1.3-9). After a node restarts, its
/// clients have a grace period in which reconnecting cancels their Wills, even with a clean
/// start.
fn wills_after_claim(row: &SessionRow, resumes: bool, now_ms: u64) -> Vec<PendingWill> {
    let mut pending_wills = row.pending_wills.clone();
    let Some(will) = &row.will else { return pending_wills };
    let is_due = match row.offline_since_ms {
        None => will.delay_s == 0 || !resumes,
        Some(since_ms) if row.has_grace_period() && now_ms < since_ms => false,
        Some(since_ms) => {
            // `now_ms` and `since_ms` can come from the clocks of different nodes, but the
            // disconnect always precedes the claim.
            let now_ms = now_ms.max(since_ms);
            let delay_ms = u64::from(will.delay_s) * 1000;
            let due_ms =
                since_ms.saturating_add(delay_ms).min(row.expires_at_ms().unwrap_or(u64::MAX));
            due_ms <= now_ms || !resumes
        }
    };
    if is_due {
        pending_wills.push(PendingWill::new(row.incarnation, row.epoch, will.clone()));
    }
    pending_wills
}
