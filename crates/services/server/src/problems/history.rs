//! When each problem began and ended, and what the webhook has been told.
//!
//! Each change appends the whole episode to an event log that all nodes read. Records of the same
//! problem whose times overlap are merged, and merging only moves an episode forward. So it does no
//! harm if a record is read twice, or if several nodes have acted as the notifier during an outage.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use sluice_telemetry::problems::{ProblemKind, Severity};

use super::problem::Problem;

/// Beyond this number, the oldest episodes that have ended are forgotten.
const MAX_EPISODES: usize = 500;
/// How many records the event log should keep. An episode usually has four.
pub const STORED_RECORDS: usize = 4 * MAX_EPISODES;

/// One occurrence of a problem, with its highest severity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Episode {
    problem: Problem,
    until: Option<u64>,
    told: Told,
}

/// The last notification that the webhook has accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Told {
    Nothing,
    /// Nothing, although a notification was due.
    Missed,
    Warning,
    Critical,
    Cleared,
}

impl Episode {
    pub fn problem(&self) -> &Problem {
        &self.problem
    }

    /// When the problem cleared, in milliseconds since the Unix epoch.
    pub fn until(&self) -> Option<u64> {
        self.until
    }

    fn to_tell(&self) -> Told {
        match (self.until, self.problem.severity) {
            (Some(_), _) => Told::Cleared,
            (None, Severity::Critical) => Told::Critical,
            (None, Severity::Warning) => Told::Warning,
        }
    }

    fn overlaps(&self, other: &Self) -> bool {
        let begins_before_end = |a: &Self, b: &Self| b.until.is_none_or(|t| a.problem.since < t);
        self.problem.id == other.problem.id
            && begins_before_end(self, other)
            && begins_before_end(other, self)
    }

    fn merge(&mut self, other: Self) {
        let since = self.problem.since.min(other.problem.since);
        if (other.problem.severity, other.until) >= (self.problem.severity, self.until) {
            self.problem = other.problem;
        }
        self.problem.since = since;
        self.until = self.until.max(other.until);
        self.told = self.told.max(other.told);
    }
}

#[derive(Default)]
pub(super) struct History {
    episodes: Vec<Episode>,
    /// Records for the event log. While it is unavailable, the oldest ones are dropped.
    unstored: VecDeque<String>,
}

impl History {
    pub(super) fn episodes(&self) -> &[Episode] {
        &self.episodes
    }

    pub(super) fn open(&self, id: &str) -> Option<&Episode> {
        self.episodes.iter().find(|episode| episode.until.is_none() && episode.problem.id == id)
    }

    /// Returns the ongoing problem of this kind, if it began before `time_ms`.
    pub(super) fn open_before(&self, kind: ProblemKind, time_ms: u64) -> Option<Problem> {
        self.open(kind.text()).map(Episode::problem).filter(|open| open.since < time_ms).cloned()
    }

    /// Begins an episode for a current problem, or updates its open one.
    pub(super) fn note(&mut self, mut problem: Problem) {
        let is_news =
            self.open(&problem.id).is_none_or(|open| open.problem.severity < problem.severity);
        let earlier = self.episodes.iter().filter(|episode| episode.problem.id == problem.id);
        problem.since = earlier.filter_map(Episode::until).fold(problem.since, u64::max);
        let episode = Episode { problem, until: None, told: Told::Nothing };
        if is_news { self.record(episode) } else { self.merge(episode) }
    }

    pub(super) fn end_all_except(&mut self, current: &[Problem], now_ms: u64) {
        let is_over = |episode: &&Episode| {
            episode.until.is_none() && current.iter().all(|other| other.id != episode.problem.id)
        };
        let over: Vec<Episode> = self.episodes.iter().filter(is_over).cloned().collect();
        for episode in over {
            // An episode must overlap itself, even if the clock was set back.
            let until = Some(now_ms.max(episode.problem.since + 1));
            self.record(Episode { until, ..episode });
        }
    }

    /// The episodes that the webhook should hear of. It hears of an end only if the beginning
    /// was wanted.
    pub(super) fn untold(&self, is_wanted: impl Fn(&Problem) -> bool) -> Vec<Episode> {
        let changed = self.episodes.iter().filter(|episode| episode.told < episode.to_tell());
        let due = changed.filter(|episode| match episode.until {
            Some(_) => episode.told > Told::Nothing,
            None => is_wanted(&episode.problem),
        });
        due.cloned().collect()
    }

    pub(super) fn set_told(&mut self, episode: Episode) {
        self.record(Episode { told: episode.to_tell(), ..episode });
    }

    pub(super) fn set_missed(&mut self, episode: Episode) {
        if episode.told == Told::Nothing {
            self.record(Episode { told: Told::Missed, ..episode });
        }
    }

    /// Applies a record of the event log, unless it is damaged or has an unknown format.
    pub(super) fn load(&mut self, record: &str) {
        if let Ok(episode) = serde_json::from_str(record) {
            self.merge(episode);
        }
    }

    pub(super) fn unstored(&self) -> Vec<String> {
        self.unstored.iter().cloned().collect()
    }

    pub(super) fn set_stored(&mut self, records: &[String]) {
        self.unstored.retain(|record| !records.contains(record));
    }

    fn record(&mut self, episode: Episode) {
        if self.unstored.len() >= MAX_EPISODES {
            self.unstored.pop_front();
        }
        self.unstored.extend(serde_json::to_string(&episode));
        self.merge(episode);
    }

    fn merge(&mut self, episode: Episode) {
        if let Some(known) = self.episodes.iter_mut().find(|known| known.overlaps(&episode)) {
            return known.merge(episode);
        }
        if self.episodes.len() >= MAX_EPISODES
            && let Some(oldest) = self.episodes.iter().position(|known| known.until.is_some())
        {
            self.episodes.remove(oldest);
        }
        self.episodes.push(episode);
    }
}

#[cfg(test)]
mod tests {
    use sluice_telemetry::problems::Finding;

    use super::*;

    fn problem(since: u64, is_critical: bool) -> Problem {
        let finding = Finding::new(ProblemKind::DiskSpace, "", "", "").critical_if(is_critical);
        Problem::new(finding, None, since)
    }

    fn tell(history: &mut History) -> Vec<Told> {
        let untold = history.untold(|_| true);
        untold.iter().for_each(|episode| history.set_told(episode.clone()));
        untold.iter().map(Episode::to_tell).collect()
    }

    fn times(history: &History) -> Vec<(u64, Option<u64>)> {
        history.episodes.iter().map(|episode| (episode.problem.since, episode.until)).collect()
    }

    #[test]
    fn the_next_notifier_sends_only_what_is_new() {
        let (mut first, mut next) = (History::default(), History::default());
        first.note(problem(10, false));
        assert_eq!(tell(&mut first), [Told::Warning]);
        first.unstored().iter().for_each(|record| next.load(record));
        next.note(problem(20, false));
        assert_eq!(tell(&mut next), []);
        next.note(problem(20, true));
        assert_eq!(tell(&mut next), [Told::Critical]);
        next.note(problem(20, false));
        next.end_all_except(&[], 30);
        assert_eq!(tell(&mut next), [Told::Cleared]);
        assert_eq!(times(&next), [(10, Some(30))]);
    }

    #[test]
    fn a_problem_during_an_outage_of_the_webhook_is_sent_afterwards() {
        let mut history = History::default();
        history.note(problem(10, false));
        history.set_missed(history.episodes[0].clone());
        history.end_all_except(&[], 20);
        assert_eq!(tell(&mut history), [Told::Cleared]);
    }

    #[test]
    fn late_and_repeated_records_reopen_nothing() {
        let (mut history, mut cut_off) = (History::default(), History::default());
        history.note(problem(10, false));
        cut_off.note(problem(12, false));
        history.end_all_except(&[], 20);
        history.note(problem(30, false));
        history.end_all_except(&[], 40);
        [history.unstored(), cut_off.unstored()].concat().iter().for_each(|r| history.load(r));
        assert_eq!(times(&history), [(10, Some(20)), (30, Some(40))]);
        assert_eq!(tell(&mut history), []);
    }

    #[test]
    fn a_problem_recurs_after_the_clock_was_set_back() {
        let mut history = History::default();
        history.note(problem(100, false));
        history.end_all_except(&[], 5);
        history.note(problem(6, false));
        assert_eq!(times(&history), [(100, Some(101)), (101, None)]);
    }
}
