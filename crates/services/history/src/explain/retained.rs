//! A SUBSCRIBE brings the retained messages, and leaves no record of them. So a client that has
//! missed a message may still have got it later.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sluice_mqtt::{ClientId, QoS, RetainHandling};
use sluice_storage::facts::RowHistory;
use sluice_storage::{History, HistoryError, MessageKind, PastMessage, Position, Seek, Selector};
use sluice_telemetry::DropReason;

use super::answer::{Absence, Cause, Doubt, Outcome, Recipient};
use super::tables::Subscription;

/// Beyond this size, successors count as not found.
const SUCCESSOR_BYTES: usize = 16 << 20;

/// Withdraws each claim that a client has missed a retained message, if it subscribed afterwards.
/// `replaced_at` is the first position of rows after the next retained message of the topic. Returns
/// whether there was such a claim.
pub(super) fn add_doubts(
    subscriptions: &[Subscription],
    topic: &str,
    replaced_at: Option<Position>,
    recipients: &mut [Recipient],
    absence: Option<(&ClientId, &mut Absence)>,
) -> bool {
    let has_subscribed = |client_id: &ClientId| {
        let mut own = subscriptions.iter().filter(|it| it.client_id == *client_id);
        own.any(|it| it.matches(topic) && asks_for_retained(it, replaced_at))
    };
    let mut has_doubts = false;
    for copy in recipients.iter_mut().filter(|it| is_miss(&it.outcome)) {
        if has_subscribed(&copy.client_id) {
            (copy.outcome, has_doubts) = (Outcome::Unknown(Doubt::Retained), true);
        }
    }
    if let Some((_, absence)) = absence.filter(|(client_id, _)| has_subscribed(client_id)) {
        (absence.cause, has_doubts) = (Cause::Retained, true);
    }
    has_doubts
}

/// Leaves out the causes that would also withhold the retained message.
fn is_miss(outcome: &Outcome) -> bool {
    use DropReason::{MessageExpired, NotAuthorized, PacketTooLarge};
    !matches!(outcome, Outcome::Dropped(MessageExpired | NotAuthorized | PacketTooLarge))
        && matches!(
            outcome,
            Outcome::Dropped(_) | Outcome::Offline | Outcome::Unacknowledged | Outcome::GivenTo(_)
        )
}

fn asks_for_retained(subscription: &Subscription, replaced_at: Option<Position>) -> bool {
    let later = subscription.row.after.iter();
    let in_time = later.filter(|it| replaced_at.is_none_or(|end| it.position < end));
    let may_have_more = in_time.clone().count() == RowHistory::MAX_CHANGES;
    let mut rows = in_time.filter_map(|it| it.value.as_ref());
    !subscription.filter.is_shared()
        && (may_have_more || rows.any(|it| it.options.retain_handling != RetainHandling::DoNotSend))
}

/// For each of these retained messages, by its index, the first one that is certain to have
/// replaced or deleted it.
pub(super) async fn successors(
    history: &dyn History,
    messages: &[(usize, &PastMessage)],
) -> Result<Vec<(usize, PastMessage)>, HistoryError> {
    // A QoS 2 duplicate is retained again, but is not in the history. It can follow any successor.
    let messages = messages.iter().filter(|(_, it)| it.message.view().qos != QoS::ExactlyOnce);
    let messages: Vec<_> = messages.copied().collect();
    let since_ms = messages.iter().map(|(_, it)| it.message.batch().received_at_ms()).min();
    let Some(since_ms) = since_ms else { return Ok(Vec::new()) };
    // Only the messages of one client have an order, and a Will may not have been retained.
    let series = |it: &PastMessage| {
        let publisher = it.message.batch().publisher().client_id.clone();
        (it.message.view().topic.to_owned(), publisher, it.id.position.partition)
    };
    let epoch = |it: &PastMessage| it.message.batch().publisher().epoch;
    let mut open = BTreeMap::<_, BTreeMap<_, _>>::new();
    for &(index, past) in &messages {
        open.entry(series(past)).or_default().insert(past.id, (index, epoch(past)));
    }
    let topics = BTreeSet::from_iter(open.keys().map(|(topic, ..)| topic.clone()));
    let select: Selector = Arc::new(move |_, message| {
        message.retain && message.kind == MessageKind::Publish && topics.contains(message.topic)
    });
    let mut cursor = history.seek(Seek::Time(since_ms)).await?;
    let end = history.seek(Seek::End).await?;
    let (mut found, mut bytes) = (Vec::new(), 0);
    loop {
        let step = history.read(&cursor, Some(&end), &select).await?;
        for next in &step.messages {
            let Some(open) = open.get_mut(&series(next)) else { continue };
            while let Some(first) = open.first_entry()
                && *first.key() < next.id
                && first.get().1 <= epoch(next)
            {
                let message = next.message.detached();
                bytes += message.batch().memory();
                found.push((first.remove().0, PastMessage { id: next.id, message }));
            }
        }
        if step.is_last || found.len() == messages.len() || bytes > SUCCESSOR_BYTES {
            return Ok(found);
        }
        cursor = step.next;
    }
}
