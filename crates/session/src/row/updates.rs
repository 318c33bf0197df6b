//! The rows that end a session or carry a command, and the effect of each row in a cluster's log.

use std::sync::Arc;

use bytes::Bytes;
use sluice_mqtt::ClientId;
use sluice_storage::{Epoch, Position, ResolvedRow, Row, Table, encode_row};

use super::claim::Claim;
use super::format::{SessionCommand, SessionRow, session_key};

/// First byte of a row that ends a session. Other rows start with their format version.
const ENDED: u8 = 0xFF;
/// First byte of a row that contains a command.
const COMMAND: u8 = 0xFE;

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
    let command = if code == 0 { SessionCommand::Disconnect } else { SessionCommand::Remove };
    let known = known.filter(|known| known.epoch == epoch)?;
    Some(SessionRow { command: Some(command), ..known })
}

/// Decides what a row from a cluster's log does to its session, whose current row is `before`.
/// Returns the row to store, or `None` if the row has no effect.
///
/// A claim is evaluated with its log offset as the epoch. A tombstone always takes effect. Any
/// other row takes effect only if it has the epoch of the newest claim.
pub(crate) fn resolve_row(
    position: Position,
    before: Option<&[u8]>,
    row: Row,
) -> Option<ResolvedRow> {
    let known = before.and_then(|value| SessionRow::decode(value).ok());
    let Some(value) = &row.value else { return Some(ResolvedRow { row, claimant: None }) };
    if let Some((&ENDED, epoch)) = value.split_first() {
        let epoch = Epoch::new(u64::from_le_bytes(epoch.try_into().ok()?));
        known.filter(|known| known.epoch == epoch)?;
        return Some(ResolvedRow { row: Row { value: None, ..row }, claimant: None });
    }
    if let Some((&COMMAND, command)) = value.split_first() {
        let value = encode_row(&with_command(known, command)?);
        return Some(ResolvedRow { row: Row { value: Some(value), ..row }, claimant: None });
    }
    let mut new_row = SessionRow::decode(value).ok()?;
    if new_row.claim.is_none() {
        let known = known.filter(|known| known.epoch == new_row.epoch)?;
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
        // A node may write this row on behalf of one that has left the cluster. Keep the node, the
        // client details and the owner that the claim recorded.
        new_row.node = known.node;
        new_row.client = known.client;
        new_row.owner = known.owner;
        let row = Row { value: Some(encode_row(&new_row)), ..row };
        return Some(ResolvedRow { row, claimant: None });
    }
    let new_row = Claim(new_row).evaluate(known.as_ref(), Epoch::at(position.offset))?;
    let claimant = Some(Arc::from(&*new_row.node));
    Some(ResolvedRow { row: Row { value: Some(encode_row(&new_row)), ..row }, claimant })
}
