//! The row of a subscription, and its effect in a cluster's log.

use sluice_mqtt::{ClientId, TopicFilter};
use sluice_routing::{Note, SubscriptionRow};
use sluice_storage::{Row, Table};

use super::format::SessionRow;

pub(crate) fn subscription_row(
    client_id: &ClientId,
    filter: &TopicFilter,
    fields: &SubscriptionRow,
    note: &Note,
) -> Row {
    let key = SubscriptionRow::key(client_id, filter);
    Row { table: Table::Subscriptions, key, value: Some(fields.encode_with(note)) }
}

/// Returns the row to store, or `None` if the row has no effect. `session` is the client's session
/// row at this position of the log, and `before` is the previous row of the subscription.
///
/// A row that reaches the log after its session has ended, or after the claim of a newer
/// connection, must not change the subscriptions of the current one.
pub fn resolve_subscription(
    session: Option<&[u8]>,
    before: Option<&[u8]>,
    row: Row,
) -> Option<Row> {
    let session = session.and_then(|value| SessionRow::decode(value).ok());
    let before = before.and_then(|value| SubscriptionRow::decode(value).ok());
    let holder = before.map(|before| before.incarnation);
    let Some(value) = &row.value else { return Some(row) };
    if let (Some(session), Some(epoch)) = (&session, SubscriptionRow::epoch(value))
        && epoch < session.epoch
    {
        return None;
    }
    let current = session.map(|session| session.incarnation);
    let Some(deleted) = SubscriptionRow::deleted_incarnation(value) else {
        let added = SubscriptionRow::decode(value).ok()?;
        return (current == Some(added.incarnation)).then_some(row);
    };
    let is_in_use = current.is_some_and(|current| current != deleted && holder == Some(current));
    (!is_in_use).then_some(Row { value: None, ..row })
}
