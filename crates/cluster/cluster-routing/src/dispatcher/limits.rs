//! The limits that a dispatcher applies.
//!
//! Two dispatchers of a log can decide differently, and the first output to be stored counts. So a
//! limit never changes a source, the number of a part, or whether a publisher takes the detour.
//! A record that may be a repeat needs no tokens, because an earlier dispatcher may have paid.

use sluice_cluster_queues::Recipient;
use sluice_cluster_services::RecordNumber;
use sluice_mqtt::ClientId;
use sluice_routing::RetainedTable;
use sluice_storage::{MessageKind, MessageRef, without_part};
use sluice_telemetry::fail_point;

use super::context::Context;
use super::round::{Round, Subject};

/// Takes a token for each copy for a DEVICE queue (DEV-7). Earlier messages have priority.
pub(super) async fn limit_device_copies(
    node: &Context,
    round: &mut Round,
    first_new: RecordNumber,
) {
    let Some(quota) = node.limits.device_queues.enabled() else { return };
    let mut copies = Vec::new();
    for part in round.queued.values_mut().flatten() {
        if part.is_live && RecordNumber::at(part.source.position) >= first_new {
            let devices = part.recipients.iter_mut().filter(|to| needs_token(node, to));
            copies.extend(devices.map(|to| (part.source, to)));
        }
    }
    let tokens = quota.reserve_up_to(copies.len() as u64).await.available();
    if tokens >= copies.len() as u64 {
        return;
    }
    copies.sort_by_key(|(source, _)| *source);
    for (_, recipient) in copies.into_iter().skip(tokens as usize) {
        *recipient = Recipient::RateLimited(match &*recipient {
            Recipient::Device(copy) | Recipient::Application(copy) => copy.client_id.clone(),
            Recipient::Group(copy) => ClientId::new(&copy.filter),
            Recipient::RateLimited(client) => client.clone(),
        });
    }
    fail_point::hit("copies.refused");
}

fn needs_token(node: &Context, recipient: &Recipient) -> bool {
    match recipient {
        Recipient::Device(_) => true,
        Recipient::Group(copy) => {
            copy.delivery.qos.is_acknowledged()
                && node.tables.read().newest().has_device_member(without_part(&copy.filter))
        }
        Recipient::Application(_) | Recipient::RateLimited(_) => false,
    }
}

/// Charges a Will to the throughput quota, as a session does for a PUBLISH (QUO-2). A delayed
/// message was charged when it arrived, and client events are free.
pub(super) fn charge_will(node: &Context, will: &Subject) -> bool {
    let (view, publisher) = (will.message.view(), &will.message.batch().publisher().client_id);
    let cost = || node.subscriptions.quota_cost(view.topic, view.qos, publisher);
    will.may_repeat || view.kind != MessageKind::Will || node.limits.charge_now(cost)
}

/// Space in the retained table for Wills on their way there. The table releases it when it stores a
/// Will, but a forward can also fail, or be a repeat.
pub(super) struct WillReservations<'a> {
    table: &'a RetainedTable,
    wills: Vec<MessageRef>,
}

impl<'a> WillReservations<'a> {
    pub(super) fn new(table: &'a RetainedTable) -> Self {
        Self { table, wills: Vec::new() }
    }

    /// Whether the limits of the table allow this Will.
    pub(super) fn admit(&mut self, will: &MessageRef) -> bool {
        let fits = self.table.reserve(&will.batch().publisher().client_id, &will.view());
        self.wills.extend(fits.then(|| will.clone()));
        fits
    }

    pub(super) fn release(&mut self) {
        for will in std::mem::take(&mut self.wills) {
            self.table.release(&will.view());
        }
    }
}

impl Drop for WillReservations<'_> {
    fn drop(&mut self) {
        self.release();
    }
}
