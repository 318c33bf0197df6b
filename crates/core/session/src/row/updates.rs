//! The rows that end a session or carry a command, and the effect of each row in a cluster's log.

use bytes::Bytes;
use sluice_mqtt::ClientId;
use sluice_storage::{Epoch, Position, Row, Table};

use super::claim::Claim;
use super::format::{SessionCommand, SessionRow, session_key};

/// First byte of a row that ends a session. Other rows start with their format version.
const ENDED: u8 = 0xFF;
/// First byte of a row that contains a command.
const COMMAND: u8 = 0xFE;
/// First byte of a row that replaces a session unconditionally. The session's row follows.
pub(super) const REPLACEMENT: u8 = 0xFD;

/// Returns the row that ends a session. It has no effect if the session has a claim newer than
/// `epoch`.
pub(crate) fn end_row(client_id: &ClientId, epoch: Epoch) -> Row {
    let value = Bytes::from([&[ENDED], &epoch.get().to_le_bytes()[..]].concat());
    Row { table: Table::Sessions, key: session_key(client_id), value: Some(value) }
}

/// Returns the row with a command for the session's node. It has no effect if the session has a
/// claim newer than `epoch`.
pub(crate) fn command_row(client_id: &ClientId, epoch: Epoch, command: SessionCommand) -> Row {
    let code = match command {
        SessionCommand::Disconnect => 0,
        SessionCommand::Remove => 1,
        SessionCommand::HandOver => 2,
    };
    let value = Bytes::from([&[COMMAND, code], &epoch.get().to_le_bytes()[..]].concat());
    Row { table: Table::Sessions, key: session_key(client_id), value: Some(value) }
}

/// Adds a command to the row of its session. `value` contains the bytes after the [`COMMAND`] byte
/// (see [`command_row`]). Returns `None` if the command is malformed, or is meant for another
/// epoch.
fn with_command(known: Option<SessionRow>, value: &[u8]) -> Option<SessionRow> {
    let (&code, epoch) = value.split_first()?;
    let epoch = Epoch::new(u64::from_le_bytes(epoch.try_into().ok()?));
    let known = known.filter(|known| known.epoch == epoch)?;
    let command = match code {
        0 => SessionCommand::Disconnect,
        1 => SessionCommand::Remove,
        // The other commands end the connection, and must not be replaced.
        2 if known.command.is_none() && known.offline_since_ms.is_none() => {
            SessionCommand::HandOver
        }
        _ => return None,
    };
    Some(SessionRow { command: Some(command), ..known })
}

/// Decides what a row from a cluster's log does to its session, whose current row is `before`.
/// Returns the row to store, or `None` if the row has no effect.
///
/// A claim is evaluated with its log offset as the epoch. A tombstone or a replacement always takes
/// effect. Any other row takes effect only if it has the epoch of the newest claim.
pub fn resolve_session(position: Position, before: Option<&[u8]>, row: Row) -> Option<Row> {
    let Some(value) = &row.value else { return Some(row) };
    let known = before.and_then(|value| SessionRow::decode(value).ok());
    let known = known.map(SessionRow::without_due_wills);
    let new_row = match value.split_first()? {
        (&ENDED, epoch) => {
            let epoch = Epoch::new(u64::from_le_bytes(epoch.try_into().ok()?));
            return (known?.epoch == epoch).then_some(Row { value: None, ..row });
        }
        (&REPLACEMENT, new_row) => SessionRow::decode(new_row).ok()?,
        (&COMMAND, command) => with_command(known, command)?,
        _ => match SessionRow::decode(value).ok()? {
            claim if claim.claim.is_some() => {
                Claim(claim).evaluate(known.as_ref(), Epoch::at(position.offset))?
            }
            update => updated(known.filter(|known| known.epoch == update.epoch)?, update),
        },
    };
    Some(Row { value: Some(new_row.encode()), ..row })
}

/// Applies a row of the session's newest connection.
fn updated(known: SessionRow, mut new_row: SessionRow) -> SessionRow {
    if new_row.stamp.is_some() {
        // Rows are repeated, can be late, and can come from two nodes. Only the first one that
        // cancels a Will or makes it due counts.
        new_row.pending_wills.retain(|pending| known.has_will(pending));
        new_row.will = new_row.will.filter(|_| known.will.is_some());
    }
    if known.offline_since_ms.is_some() && new_row.offline_since_ms.is_none() {
        // This row shows an offline client as connected, but only a claim can reconnect a
        // client. The row is therefore outdated: its append was in doubt, and reached the log
        // late. Keep only its `LEFT_GROUP` flag, because the UNSUBSCRIBE in the same record
        // still takes effect.
        new_row = known.clone().with_left_group(new_row.has_left_group());
    }
    // The node that wrote this row may not yet have read the row that set `LEFT_GROUP`.
    if known.has_left_group() {
        new_row = new_row.with_left_group(true);
    }
    if known.has_queue() && !new_row.has_queue() {
        new_row.keep_queue();
    }
    // Only the first row that shows the client as offline reports the disconnect.
    if known.offline_since_ms.is_some() || new_row.offline_since_ms.is_none() {
        new_row.report = known.report;
    }
    // A node may write this row on behalf of one that has left the cluster. Keep the node, the
    // client details and the owner that the claim recorded.
    new_row.node = known.node;
    new_row.client = known.client;
    new_row.owner = known.owner;
    new_row
}
