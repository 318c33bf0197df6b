//! Puts the connects and disconnects of each client in order.
//!
//! Each connection records its own events, and each node stores them once a second, so the history
//! can have them in any order. Their epochs give the true one. An event waits for those that may
//! precede it, and one that still arrives after a later one is left out.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use tokio::time::Instant;

use super::client_events::{OrderedEvent, is_take_over};
use crate::history::{ClientEvent, ClientEventKind};

/// How long an event waits for earlier ones that other nodes may be about to store.
const PEER_WAIT: Duration = Duration::from_millis(1500);
/// How long an event waits for one that is known to be missing, as after the failure of a node.
const MISSING_WAIT: Duration = Duration::from_secs(30);
/// With this many waiting events, all are released.
const MAX_WAITING: usize = 50_000;
/// The last step is remembered for at least this many clients, and at most twice as many.
const REMEMBERED_CLIENTS: usize = 100_000;

/// The place of an event among those of its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Step {
    epoch: u64,
    is_end: bool,
}

struct Waiting {
    position: u64,
    since: Instant,
    event: ClientEvent,
}

/// Clients are identified by the hashes of their IDs.
#[derive(Default)]
pub(super) struct EventOrder {
    peer_wait: Duration,
    hasher: RandomState,
    waiting: BTreeMap<(u64, Step), Waiting>,
    /// The last released step of each client. When the first map is full, it replaces the second.
    released: [HashMap<u64, Step>; 2],
    /// With the positions in the history, which order the events of different clients.
    ready: Vec<(u64, OrderedEvent)>,
}

impl EventOrder {
    pub(super) fn new(is_cluster: bool) -> Self {
        Self { peer_wait: if is_cluster { PEER_WAIT } else { Duration::ZERO }, ..Self::default() }
    }

    /// If so, all further events of the client must be added, or later ones would wait for them.
    pub(super) fn follows(&self, client_id: &str) -> bool {
        let client = self.hasher.hash_one(client_id);
        self.last_step(client).is_some() || self.waiting_of(client).next().is_some()
    }

    pub(super) fn is_full(&self) -> bool {
        self.waiting.len() + self.ready.len() >= MAX_WAITING
    }

    /// Adds a connect or a disconnect.
    pub(super) fn add(&mut self, position: u64, event: ClientEvent) {
        let client = self.hasher.hash_one(&*event.client_id);
        let Some(connection) = &event.connection else {
            // A node of an earlier release records no epoch, so the order of the history applies.
            self.release(client, true);
            for steps in &mut self.released {
                steps.remove(&client);
            }
            return self.ready.push((position, OrderedEvent { event, is_discarded: false }));
        };
        let is_end = event.kind == ClientEventKind::Disconnected;
        let step = Step { epoch: connection.epoch, is_end };
        if self.last_step(client) < Some(step) {
            let waiting = Waiting { position, since: Instant::now(), event };
            self.waiting.entry((client, step)).or_insert(waiting);
        } else {
            tracing::debug!(client_id = &*event.client_id, "skipping an outdated client event");
        }
    }

    /// Returns the events that need not wait any longer.
    pub(super) fn take_ready(&mut self) -> Vec<OrderedEvent> {
        let is_full = self.is_full();
        let mut clients: Vec<u64> = self.waiting.keys().map(|(client, _)| *client).collect();
        clients.dedup();
        clients.into_iter().for_each(|client| self.release(client, is_full));
        self.ready.sort_by_key(|(position, _)| *position);
        std::mem::take(&mut self.ready).into_iter().map(|(_, event)| event).collect()
    }

    fn release(&mut self, client: u64, is_forced: bool) {
        let mut position = 0;
        while let Some(step) = self.next_step(client, is_forced)
            && let Some(waiting) = self.waiting.remove(&(client, step))
        {
            let next = self.waiting_of(client).next();
            let is_discarded = next.is_some_and(|(_, next)| next.event.clean_start == Some(true));
            position = waiting.position.max(position);
            self.ready.push((position, OrderedEvent { event: waiting.event, is_discarded }));
            if self.released[0].len() >= REMEMBERED_CLIENTS {
                self.released[1] = std::mem::take(&mut self.released[0]);
            }
            self.released[0].insert(client, step);
        }
    }

    /// The step of the client's earliest waiting event, if that may be released.
    fn next_step(&self, client: u64, is_forced: bool) -> Option<Step> {
        let mut waiting = self.waiting_of(client);
        let (step, first) = waiting.next()?;
        let is_settled = |one: &Waiting| one.since.elapsed() >= self.peer_wait;
        let is_ready = match self.last_step(client).filter(|last| !last.is_end) {
            None => is_settled(first),
            Some(open) if open.epoch != step.epoch => false,
            // Only the next connect shows whether a take-over has discarded the session.
            Some(_) if is_take_over(&first.event) => {
                waiting.next().is_some_and(|(_, next)| is_settled(next))
            }
            Some(_) => true,
        };
        (is_ready || is_forced || first.since.elapsed() >= MISSING_WAIT).then_some(step)
    }

    fn waiting_of(&self, client: u64) -> impl Iterator<Item = (Step, &Waiting)> {
        let rest = self.waiting.range((client, Step { epoch: 0, is_end: false })..);
        rest.map_while(move |(&(owner, step), one)| (owner == client).then_some((step, one)))
    }

    fn last_step(&self, client: u64) -> Option<Step> {
        self.released.iter().find_map(|steps| steps.get(&client)).copied()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;
    use crate::history::EventConnection;

    /// `+1` is the connect with epoch 1, and `-1` its disconnect. `+?` has no epoch.
    fn exchange(order: &mut EventOrder, added: &str) -> String {
        for (position, name) in (0..).zip(added.split_whitespace()) {
            let kind = match name.starts_with('+') {
                true => ClientEventKind::Connected,
                false => ClientEventKind::Disconnected,
            };
            let with_epoch = |epoch| EventConnection { epoch, ..EventConnection::default() }.into();
            let connection = name[1..].parse().ok().map(with_epoch);
            order.add(position, ClientEvent { connection, ..ClientEvent::new(1, kind, "c", name) });
        }
        Vec::from_iter(order.take_ready().into_iter().map(|ready| ready.event.node_id)).join(" ")
    }

    #[tokio::test(start_paused = true)]
    async fn a_connect_waits_for_the_events_of_other_nodes() {
        let mut order = EventOrder::new(true);
        assert_eq!(exchange(&mut order, "+2"), "");
        advance(PEER_WAIT / 2).await;
        assert_eq!(exchange(&mut order, "+1 -1"), "");
        advance(PEER_WAIT).await;
        assert_eq!(exchange(&mut order, ""), "+1 -1 +2");
        assert_eq!(exchange(&mut order, "-2"), "-2");
    }

    #[tokio::test(start_paused = true)]
    async fn a_disconnect_never_follows_a_later_connect() {
        let mut order = EventOrder::new(false);
        assert_eq!(exchange(&mut order, "+1 +2"), "+1");
        assert_eq!(exchange(&mut order, "+3 -1"), "-1 +2");
        advance(MISSING_WAIT).await;
        assert_eq!(exchange(&mut order, ""), "+3");
        assert_eq!(exchange(&mut order, "-2"), "");
    }

    #[tokio::test(start_paused = true)]
    async fn events_of_earlier_releases_keep_their_place() {
        let mut order = EventOrder::new(true);
        assert_eq!(exchange(&mut order, "+1 -1 +? -?"), "+1 -1 +? -?");
    }
}
