//! How many clients were connected recently, and how many of them are missing.
//!
//! That takes two signals: fewer connections, and clients that have lost theirs. Neither is enough
//! alone. Sleeping devices often leave without DISCONNECT while others arrive, and a fleet that
//! disconnects properly lowers the number of connections.

use std::collections::VecDeque;

use ahash::{HashMap, RandomState};
use sluice_events::history::{ClientEvent, ClientEventKind};
use sluice_mqtt::ReasonCode;

use super::timing::{PLANNED_ABSENCE_MS, RESTART_GRACE_MS};

/// A number of connections that has lasted this long counts as normal.
const STEADY_MS: u64 = 5000;
/// The events and reports of different nodes can be this far apart.
const NODE_LAG_MS: u64 = 30_000;
/// The return of further clients shows only in the number of connections.
const MAX_TRACKED: usize = 100_000;

#[derive(Default)]
struct Sample {
    at_ms: u64,
    connected: u64,
    /// The lowest recent value of `connected`.
    steady: u64,
    /// The clients that were lost before the next sample, and have not returned.
    lost: u64,
    /// Those of them that the clean shutdown of another node has disconnected.
    planned: u64,
    /// The first sample stands for the time before this node started. This is its beginning.
    earlier_from_ms: Option<u64>,
}

#[derive(Default)]
pub(super) struct Fleet {
    window_ms: u64,
    samples: VecDeque<Sample>,
    hasher: RandomState,
    /// For each lost client, the time of its sample, and whether the loss was planned.
    away: HashMap<u64, (u64, bool)>,
    /// For each client that has just connected, the time and the node.
    arrived: HashMap<u64, (u64, u64)>,
    /// How many clients stopping or failing nodes have cut off since any client connected.
    cut_off: u64,
    last_planned_ms: Option<u64>,
    /// How many clients a crash has cut off without events, and the most connections since then.
    unnamed: u64,
    most_connected: u64,
}

impl Fleet {
    pub(super) fn new(window_ms: u64) -> Self {
        Self { window_ms, ..Self::default() }
    }

    /// Before this node started, up to `clients` were connected since `from_ms`. `unnamed` of them
    /// were lost without events.
    pub(super) fn restore(&mut self, clients: u64, from_ms: u64, unnamed: u64, now_ms: u64) {
        self.unnamed = unnamed;
        let clients = clients.max(unnamed);
        let earlier_from_ms = Some(from_ms);
        let first = Sample { at_ms: now_ms, steady: clients, earlier_from_ms, ..Sample::default() };
        self.samples.push_front(first);
    }

    /// How many of the clients that were lost without events are still awaited.
    pub(super) fn unnamed(&self) -> u64 {
        let are_recent = self.samples.front().is_some_and(|first| first.earlier_from_ms.is_some());
        if are_recent { self.unnamed.saturating_sub(self.most_connected) } else { 0 }
    }

    /// The first two arguments for [`Self::restore`].
    pub(super) fn extent(&self) -> Option<(u64, u64)> {
        let first = self.samples.front()?;
        Some((self.peak()?, first.earlier_from_ms.unwrap_or(first.at_ms)))
    }

    fn peak(&self) -> Option<u64> {
        self.samples.iter().map(|sample| sample.steady).max()
    }

    /// Returns whether the event is the loss of a client.
    pub(super) fn observe(&mut self, event: &ClientEvent, is_earlier: bool, now_ms: u64) -> bool {
        let [client, node] = [&event.client_id, &event.node_id].map(|id| self.hasher.hash_one(id));
        let has_code = |code: ReasonCode| event.reason_code == Some(code.byte());
        if event.kind == ClientEventKind::Connected {
            self.cut_off = 0;
            self.forget_loss(client);
            if self.arrived.len() < MAX_TRACKED || self.arrived.contains_key(&client) {
                self.arrived.insert(client, (now_ms, node));
            }
        }
        if event.kind != ClientEventKind::Disconnected
            || event.is_client_disconnect()
            || has_code(ReasonCode::SessionTakenOver)
            || self.arrived.get(&client).is_some_and(|(_, new_node)| *new_node != node)
        {
            return false;
        }
        let is_shutdown = has_code(ReasonCode::ServerShuttingDown);
        let is_planned = is_shutdown && !is_earlier;
        if is_planned {
            self.last_planned_ms = Some(now_ms);
        } else if is_shutdown || event.is_node_failure() {
            self.cut_off += 1;
            if let Some(first) = self.samples.front_mut().filter(|s| s.earlier_from_ms.is_some()) {
                first.steady = first.steady.max(self.cut_off);
            }
        }
        self.forget_loss(client);
        if let Some(sample) = self.samples.back_mut() {
            sample.lost += 1;
            sample.planned += u64::from(is_planned);
            if self.away.len() < MAX_TRACKED {
                self.away.insert(client, (sample.at_ms, is_planned));
            }
        }
        true
    }

    fn forget_loss(&mut self, client: u64) {
        if let Some((at_ms, is_planned)) = self.away.remove(&client)
            && let Ok(index) = self.samples.binary_search_by_key(&at_ms, |sample| sample.at_ms)
        {
            self.samples[index].lost -= 1;
            self.samples[index].planned -= u64::from(is_planned);
        }
    }

    /// While clients move away from a stopping node, the reports of two nodes can count them.
    pub(super) fn is_moving(&self, now_ms: u64) -> bool {
        self.had_shutdown_within(NODE_LAG_MS, now_ms)
    }

    fn had_shutdown_within(&self, period_ms: u64, now_ms: u64) -> bool {
        self.last_planned_ms.is_some_and(|at_ms| now_ms < at_ms + period_ms.min(self.window_ms))
    }

    pub(super) fn steady_ms(&self) -> u64 {
        STEADY_MS.min(self.window_ms / 2)
    }

    pub(super) fn sample(&mut self, connected: u64, now_ms: u64) {
        let from_ms = now_ms.saturating_sub(self.window_ms + RESTART_GRACE_MS);
        self.samples.retain(|sample| sample.at_ms > from_ms);
        self.away.retain(|_, (at_ms, _)| *at_ms > from_ms);
        self.arrived.retain(|_, (at_ms, _)| *at_ms + NODE_LAG_MS > now_ms);
        self.away.shrink_to(2 * self.away.len());
        self.arrived.shrink_to(2 * self.arrived.len());
        self.most_connected = self.most_connected.max(connected);
        let recent = self.samples.iter().rev().take_while(|s| s.at_ms + self.steady_ms() > now_ms);
        let ceiling = self.peak().filter(|_| self.is_moving(now_ms));
        let steady = recent.map(|sample| sample.connected).chain(ceiling).fold(connected, u64::min);
        if self.samples.back().is_none_or(|last| last.at_ms < now_ms) {
            let sample = Sample { at_ms: now_ms, connected, steady, ..Sample::default() };
            self.samples.push_back(sample);
        }
    }

    /// For each recent time, how many clients were connected, and how many of them are overdue.
    pub(super) fn missing(&self, connected: u64, now_ms: u64) -> impl Iterator<Item = (u64, u64)> {
        let is_excused = self.had_shutdown_within(PLANNED_ABSENCE_MS, now_ms);
        let grace_ms = RESTART_GRACE_MS.min(self.window_ms);
        let (mut lost, mut excused) = (0, 0);
        self.samples.iter().rev().filter_map(move |then| {
            excused += if is_excused { then.planned } else { 0 };
            lost += then.lost + then.earlier_from_ms.map_or(0, |_| self.unnamed());
            let is_due = then.earlier_from_ms.is_none() || then.at_ms + grace_ms <= now_ms;
            let missing = then.steady.saturating_sub(connected).min(lost);
            is_due.then_some((then.steady, missing.saturating_sub(excused)))
        })
    }

    /// From now on, the current fleet counts as normal.
    pub(super) fn reset(&mut self) {
        self.samples.clear();
        self.away.clear();
    }
}
