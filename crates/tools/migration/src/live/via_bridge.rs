//! Adapts an import to a move in steps (docs/migration-live.md), during which the other broker keeps
//! serving the clients of the imported sessions.

use super::sessions::Losses;
use crate::mosquitto::STILL_RUNNING;
use crate::{Import, ImportError};

const MIN_EXPIRY_DAYS: u32 = 30;

/// `client_id` is that of Sluice's bridge to the other broker. Fails unless the bridge had already
/// subscribed when the sessions were copied, because the messages in between would be lost.
pub fn adapt_to_bridge(import: &mut Import, client_id: &str) -> Result<(), ImportError> {
    let ids = [client_id, &format!("{client_id}-receiver")];
    let own = import.sessions.extract_if(.., |session| ids.contains(&session.client_id.as_str()));
    if own.map(|session| session.subscriptions.len()).sum::<usize>() == 0 {
        return Err(ImportError::NoBridge(client_id.to_owned()));
    }
    let mut losses = Losses::default();
    for session in &mut import.sessions {
        // To Sluice, the client is offline until it moves. Its CONNECT sets the interval again.
        session.expiry_s = session.expiry_s.map(|own_s| own_s.max(MIN_EXPIRY_DAYS * 24 * 3600));
        session.offline_since_s = None;
        // The client completes these exchanges with the other broker. Sluice would wait for their
        // PUBREL, and discard later messages with the same packet IDs as duplicates.
        if !std::mem::take(&mut session.unreleased).is_empty() {
            let cause = "unfinished QoS 2 publishes stay in the old broker; let these clients \
                         finish them before they move";
            losses.add(cause, session.client_id.as_str());
        }
    }
    // In two brokers at once, each of these would pass on every message twice.
    let bridges = import.bridges.drain(..).map(|bridge| bridge.name);
    for name in bridges.chain(import.integrations.drain(..).map(|integration| integration.name)) {
        let cause = "these bridges and rules keep running in the old broker, and end with it; \
                     replace them first (docs/migration-live.md)";
        losses.add(cause, name);
    }
    losses.report(&mut import.stops);
    import.notes.retain(|note| !note.ends_with(STILL_RUNNING));
    import.notes.push(format!(
        "sessions wait at least {MIN_EXPIRY_DAYS} days for their clients, and also queue the \
         messages that these still receive from the old broker (docs/migration-live.md)"
    ));
    Ok(())
}
