//! Collects the queues that are close to their limits.

use crate::ids::without_part;

const MIN_PERCENT: u64 = 80;
/// Further queues are only counted.
const MAX_NAMES: usize = 10;
/// Further queues count as if their limit were strict.
const MAX_BURSTS: usize = 10_000;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NearlyFull {
    count: u64,
    /// Names and percentages, the fullest first.
    fullest: Vec<(String, u64)>,
    /// The arguments of [`Self::offer_burst`].
    bursts: Vec<(String, (u64, u64), u64)>,
}

impl NearlyFull {
    pub fn is_near(used: u64, limit: u64) -> bool {
        u128::from(used) * 100 >= u128::from(limit) * u128::from(MIN_PERCENT)
    }

    /// Like [`Self::offer`], for a queue that has room for a [burst](crate::burst). It counts only
    /// after [`Self::add_stalled`]. `progress` must change whenever its reader takes messages.
    pub fn offer_burst(&mut self, name: &str, usage: (u64, u64), progress: u64) {
        if self.bursts.len() >= MAX_BURSTS {
            self.offer(name, &[usage]);
        } else if Self::is_near(usage.0, usage.1) {
            self.bursts.push((name.to_owned(), usage, progress));
        }
    }

    /// Adds the bursts whose readers have stalled, as judged by their names and their progress.
    pub fn add_stalled(&mut self, mut is_stalled: impl FnMut(&str, u64) -> bool) {
        for (name, usage, progress) in std::mem::take(&mut self.bursts) {
            if is_stalled(&name, progress) {
                self.offer(&name, &[usage]);
            }
        }
    }

    /// Adds a queue if it is close to any of its limits. Each pair is an amount and its limit.
    pub fn offer(&mut self, name: &str, usage: &[(u64, u64)]) {
        let percents = usage.iter().map(|(used, limit)| used.saturating_mul(100) / limit.max(&1));
        if let Some(percent) = percents.max().filter(|percent| *percent >= MIN_PERCENT) {
            self.count += 1;
            self.rank(name, percent);
        }
    }

    pub fn plus(mut self, other: &Self) -> Self {
        self.count += other.count;
        self.bursts.extend_from_slice(&other.bursts);
        other.fullest().for_each(|(name, percent)| self.rank(name, percent));
        self
    }

    pub fn count(&self) -> u64 {
        self.count
    }

    /// The names of the fullest queues, each with the percentage of its limit that it uses.
    pub fn fullest(&self) -> impl Iterator<Item = (&str, u64)> {
        self.fullest.iter().map(|(name, percent)| (name.as_str(), *percent))
    }

    fn rank(&mut self, name: &str, percent: u64) {
        let rank = self.fullest.partition_point(|(_, other)| *other >= percent);
        if rank < MAX_NAMES {
            self.fullest.insert(rank, (without_part(name).to_owned(), percent));
            self.fullest.truncate(MAX_NAMES);
        }
    }
}
