//! Collects the queues that are close to their limits.

const MIN_PERCENT: u64 = 80;
/// Further queues are only counted.
const MAX_NAMES: usize = 10;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NearlyFull {
    count: u64,
    /// Names and percentages, the fullest first.
    fullest: Vec<(String, u64)>,
}

impl NearlyFull {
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
            self.fullest.insert(rank, (name.to_owned(), percent));
            self.fullest.truncate(MAX_NAMES);
        }
    }
}
