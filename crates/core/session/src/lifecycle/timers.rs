//! Timers of offline sessions: when they expire, and when their Wills are due. One task waits for
//! all of them.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_mqtt::ClientId;
use sluice_telemetry::clock;
use tokio::sync::Notify;

/// The due times, on the clock of [`clock::steady_ms`]. Each offline session has at most one entry,
/// however often its client reconnects.
#[derive(Debug, Default)]
pub(super) struct Timers {
    due: Mutex<BTreeSet<(u64, ClientId)>>,
    /// Notified when a new timer is due before all others.
    earlier_added: Notify,
}

impl Timers {
    /// Sets the timer of a session to `due_ms`, or cancels it if that is `None`. Also updates
    /// `timer_ms`, the session's own copy of its due time.
    pub(super) fn set(
        &self,
        timer_ms: &mut Option<u64>,
        due_ms: Option<u64>,
        client_id: &ClientId,
    ) {
        if timer_ms.is_none() && due_ms.is_none() {
            return;
        }
        let mut due = self.due.lock();
        if let Some(old_ms) = std::mem::replace(timer_ms, due_ms) {
            due.remove(&(old_ms, client_id.clone()));
        }
        let Some(due_ms) = due_ms else { return };
        let is_first = due.first().is_none_or(|(first_ms, _)| due_ms < *first_ms);
        due.insert((due_ms, client_id.clone()));
        drop(due);
        if is_first {
            self.earlier_added.notify_one();
        }
    }

    /// Waits until a timer expires, and removes its entry. Cancel safe: yes.
    pub(super) async fn next(&self) -> ClientId {
        loop {
            let now_ms = clock::steady_ms();
            if let Some(client_id) = self.pop_due(now_ms) {
                return client_id;
            }
            let wait_ms = self.first_ms().map_or(u64::MAX, |due_ms| due_ms.saturating_sub(now_ms));
            tokio::select! {
                biased;
                () = tokio::time::sleep(Duration::from_millis(wait_ms.max(1))) => {}
                () = self.earlier_added.notified() => {}
            }
        }
    }

    fn pop_due(&self, now_ms: u64) -> Option<ClientId> {
        let mut due = self.due.lock();
        due.first().filter(|(due_ms, _)| *due_ms <= now_ms)?;
        due.pop_first().map(|(_, client_id)| client_id)
    }

    fn first_ms(&self) -> Option<u64> {
        self.due.lock().first().map(|(due_ms, _)| *due_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// INV-5: a session has one timer, however often its client reconnects, and none if nothing is
    /// due.
    #[test]
    fn a_session_has_one_timer() {
        let timers = Timers::default();
        let [first, other] = ["one", "other"].map(ClientId::new);
        let (mut first_timer_ms, mut other_timer_ms) = (None, None);
        timers.set(&mut other_timer_ms, Some(500), &other);
        for due_ms in [900, 300, 700] {
            timers.set(&mut first_timer_ms, Some(due_ms), &first);
        }
        assert_eq!(timers.due.lock().len(), 2);
        assert_eq!(timers.pop_due(499), None);
        assert_eq!(timers.pop_due(500), Some(other));
        assert_eq!(timers.first_ms(), Some(700));
        timers.set(&mut first_timer_ms, None, &first);
        assert_eq!((timers.first_ms(), timers.pop_due(u64::MAX)), (None, None));
    }
}
