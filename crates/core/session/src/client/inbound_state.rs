//! Inbound state shared by all connections of a session: which connection may store messages, and
//! the QoS 2 exchanges that are not completed yet (MQTT 5 section 4.3.3).

use std::collections::HashMap;

use parking_lot::{Mutex, MutexGuard};
use sluice_mqtt::PacketId;
use sluice_storage::Epoch;

/// The state of a QoS 2 exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExchangeState {
    /// PUBLISH is in the log, or is being stored. A repeated PUBLISH gets PUBREC, and is stored
    /// again only if it has the RETAIN flag, and only once per connection. The client may have just
    /// resent an earlier QoS 1 message, which replaced the retained message with an older value.
    /// Storing the PUBLISH again restores the newer value.
    Received,
    /// PUBREL is being stored. A repeated PUBREL gets its PUBCOMP once the first one is stored.
    Releasing,
    /// It is unknown whether the PUBLISH, or the table row for its retained message, is in the log.
    /// A repeated PUBLISH is stored again, and the dispatcher drops the second copy. To reject the
    /// repeated PUBLISH, Sluice first stores a PUBREL on the client's behalf. Otherwise, the
    /// dispatcher could drop the next message with this packet ID as a duplicate. In a cluster, a
    /// PUBLISH without DUP counts as a new message, not as a repeat.
    InDoubt,
    /// A repeated PUBLISH is being stored, because the outcome of the first was in doubt, or
    /// because it has the RETAIN flag.
    Repeated,
}

/// Only one connection of a session may append to the log. The older connection loses this
/// permission before a new connection appends its claim. In the log, the claim therefore follows
/// all records of earlier connections to this node. Their messages cannot arrive late, and an old
/// retained value cannot overwrite a newer one. The earlier connection's appends also complete
/// before the claim, so the new connection never acknowledges a repeated QoS 2 packet before the
/// original is durable.
#[derive(Debug, Default)]
pub(crate) struct InboundState {
    appending_epoch: Mutex<Epoch>,
    open: Mutex<OpenExchanges>,
    /// In a cluster: the dispatcher has no open exchange that `open` lacks. That is unknown if, for
    /// example, the client's previous node has failed.
    is_complete: bool,
}

impl InboundState {
    /// The state of a session in which at most these exchanges are open.
    pub(crate) fn with_exchanges(ids: impl IntoIterator<Item = PacketId>) -> Self {
        let state = Self { is_complete: true, ..Self::default() };
        ids.into_iter().for_each(|id| state.exchanges().set(id, ExchangeState::InDoubt));
        state
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Allows only the connection with this epoch to append from now on.
    pub(crate) fn set_appending_epoch(&self, epoch: Epoch) {
        *self.appending_epoch.lock() = epoch;
    }

    /// Takes the permission to append from the connection with this epoch, if it has it.
    pub(crate) fn stop_appending(&self, epoch: Epoch) {
        if let Some(mut appending) = self.lock_for_append(epoch) {
            *appending = Epoch::NONE;
        }
    }

    /// Returns a guard to hold during an append, so that no other connection can take over
    /// meanwhile. Returns `None` if the connection with this epoch may not append. Lock order: take
    /// this lock before any other.
    pub(crate) fn lock_for_append(&self, epoch: Epoch) -> Option<MutexGuard<'_, Epoch>> {
        let appending = self.appending_epoch.lock();
        (*appending == epoch).then_some(appending)
    }

    /// Locks the open QoS 2 exchanges.
    pub(crate) fn exchanges(&self) -> MutexGuard<'_, OpenExchanges> {
        self.open.lock()
    }
}

/// The open QoS 2 exchanges of a session. Their number is bounded by the broker's Receive Maximum
/// for v5 clients, and by the 65 535 packet IDs for v3.x. The map is allocated on first use.
#[derive(Debug, Default)]
pub(crate) struct OpenExchanges(Option<Box<ExchangesById>>);

type ExchangesById = HashMap<PacketId, Exchange, ahash::RandomState>;

#[derive(Debug)]
struct Exchange {
    state: ExchangeState,
    /// A start has found its PUBLISH in the log, and its state has not changed since.
    is_recovered: bool,
}

/// A hash map up to this capacity stays allocated when it becomes empty, because a busy publisher
/// needs it again at once.
const MAX_KEPT_CAPACITY: usize = 256;

impl OpenExchanges {
    pub(crate) fn get(&self, id: PacketId) -> Option<ExchangeState> {
        Some(self.0.as_ref()?.get(&id)?.state)
    }

    pub(crate) fn set(&mut self, id: PacketId, state: ExchangeState) {
        self.0.get_or_insert_default().insert(id, Exchange { state, is_recovered: false });
    }

    /// Opens an exchange whose PUBLISH a start has found in the log.
    pub(crate) fn recover(&mut self, id: PacketId) {
        let exchange = Exchange { state: ExchangeState::InDoubt, is_recovered: true };
        self.0.get_or_insert_default().insert(id, exchange);
    }

    pub(crate) fn is_recovered(&self, id: PacketId) -> bool {
        self.0.as_ref().and_then(|ids| ids.get(&id)).is_some_and(|it| it.is_recovered)
    }

    pub(crate) fn remove(&mut self, id: PacketId) {
        let Some(ids) = &mut self.0 else { return };
        ids.remove(&id);
        if ids.is_empty() && ids.capacity() > MAX_KEPT_CAPACITY {
            self.0 = None;
        }
    }

    /// Records that the append of a PUBLISH has failed or is in doubt. Returns `true` if neither
    /// this attempt nor an earlier one can be in the log.
    pub(crate) fn failed(&mut self, id: PacketId, in_doubt: bool) -> bool {
        let is_in_doubt = in_doubt
            || matches!(self.get(id), Some(ExchangeState::InDoubt | ExchangeState::Repeated));
        if is_in_doubt {
            self.set(id, ExchangeState::InDoubt);
        } else {
            self.remove(id);
        }
        !is_in_doubt
    }

    /// Records that the PUBLISH is stored and its PUBREC is sent.
    pub(crate) fn stored(&mut self, id: PacketId) {
        if self.get(id) == Some(ExchangeState::Repeated) {
            self.set(id, ExchangeState::Received);
        }
    }

    /// Records that a PUBREC with an error is sent, which ends an exchange that was in doubt.
    pub(crate) fn rejected(&mut self, id: PacketId) {
        if self.get(id) == Some(ExchangeState::InDoubt) {
            self.remove(id);
        }
    }

    /// Records that a PUBREL was not stored, so that the next attempt is appended to the log.
    pub(crate) fn reopen(&mut self, id: PacketId) {
        if self.get(id).is_some() {
            self.set(id, ExchangeState::Received);
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |ids| ids.len())
    }

    pub(crate) fn ids(&self) -> Vec<PacketId> {
        let mut ids: Vec<PacketId> = self.0.iter().flat_map(|ids| ids.keys()).copied().collect();
        // Sorted, so that the log records that callers build from them are deterministic.
        ids.sort_unstable();
        ids
    }
}
