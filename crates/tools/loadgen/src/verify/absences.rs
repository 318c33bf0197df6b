//! Keeps some subscribers offline, so that every crash finds messages in the broker's queues.
//!
//! One subscriber cannot stay away for the whole run, because its queue would overflow. So the
//! pairs form teams, whose subscribers take turns. The next one leaves before the previous one
//! returns, and nobody leaves or returns during an outage.

use std::io;

use super::args::VerifyArgs;
use crate::pair::SharedPair;
use crate::run_state::RunState;
use crate::worker::LoadWorker;

const TEAM_SIZE: usize = 5;
/// These fit into the default queues of common brokers. A turn ends at half the limit.
const MAX_BACKLOG: u64 = 100;
const MAX_BACKLOG_BYTES: u64 = 4 << 20;

/// What a run has put to the test.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Outages {
    /// How often connections were lost after all clients had been connected.
    pub(super) count: u64,
    /// The acknowledged messages that waited for offline subscribers when the outages began.
    pub(super) queued: u64,
}

pub(super) struct Absences<'a> {
    run: &'a RunState,
    pairs: &'a [SharedPair],
    /// For each team, the subscriber whose turn it is.
    turns: Vec<usize>,
    max_backlog: u64,
    /// The lost connections so far.
    closed: u64,
    is_outage: bool,
    outages: Outages,
}

impl<'a> Absences<'a> {
    pub(super) fn new(args: &VerifyArgs, run: &'a RunState, pairs: &'a [SharedPair]) -> Self {
        // QoS 0 is not queued, and a single subscriber has nobody to take turns with.
        let has_teams = args.qos > 0 && pairs.len() > 1;
        let teams = if has_teams { (pairs.len() / TEAM_SIZE).max(1) } else { 0 };
        Self {
            run,
            pairs,
            turns: (0..teams).collect(),
            max_backlog: (MAX_BACKLOG_BYTES / u64::from(args.payload)).clamp(2, MAX_BACKLOG),
            closed: 0,
            is_outage: false,
            outages: Outages::default(),
        }
    }

    pub(super) fn outages(&self) -> Outages {
        self.outages
    }

    /// Notices an outage, or else lets the subscribers take turns.
    pub(super) fn step(&mut self, worker: &mut LoadWorker<'_>) -> io::Result<()> {
        let (connected, wanted) = worker.connected();
        if worker.tally().closed > self.closed && !self.is_outage {
            self.is_outage = true;
            self.outages.count += 1;
            self.outages.queued += self.away().map(|it| self.queued(it)).sum::<u64>();
        }
        self.closed = worker.tally().closed;
        if connected < wanted {
            return Ok(());
        }
        self.is_outage = false;
        (0..self.turns.len()).try_for_each(|team| self.take_turns(team, worker))
    }

    /// Brings all subscribers back.
    pub(super) fn end(&self, worker: &mut LoadWorker<'_>) -> io::Result<()> {
        self.away().try_for_each(|subscriber| self.bring_back(subscriber, worker))
    }

    fn take_turns(&mut self, team: usize, worker: &mut LoadWorker<'_>) -> io::Result<()> {
        let current = self.turns[team];
        let next = Some(current + self.turns.len()).filter(|it| *it < self.pairs.len());
        let next = next.unwrap_or(team);
        if !self.is_away(current) {
            self.send_away(current, worker);
        } else if !self.is_away(next) {
            if self.pairs[current].borrow().backlog() >= self.max_backlog / 2 {
                self.send_away(next, worker);
            }
        } else if self.queued(next) > 0 {
            self.turns[team] = next;
            self.bring_back(current, worker)?;
        }
        Ok(())
    }

    /// Waits for the first message, without which a loss could be due to the topic rules.
    fn send_away(&self, subscriber: usize, worker: &mut LoadWorker<'_>) {
        let mut pair = self.pairs[subscriber].borrow_mut();
        if pair.oracle.expected() > 0 {
            pair.max_backlog = Some(self.max_backlog);
            worker.send_away(subscriber);
        }
    }

    fn bring_back(&self, subscriber: usize, worker: &mut LoadWorker<'_>) -> io::Result<()> {
        let mut pair = self.pairs[subscriber].borrow_mut();
        // Its absence is no pause of the broker.
        (pair.max_backlog, pair.progress_ns) = (None, self.run.now_ns());
        worker.bring_back(subscriber)
    }

    fn away(&self) -> impl Iterator<Item = usize> {
        (0..self.pairs.len()).filter(|subscriber| self.is_away(*subscriber))
    }

    fn is_away(&self, subscriber: usize) -> bool {
        self.pairs[subscriber].borrow().max_backlog.is_some()
    }

    fn queued(&self, subscriber: usize) -> u64 {
        self.pairs[subscriber].borrow().oracle.pending()
    }
}
