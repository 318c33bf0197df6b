//! Recognizes the output that a dispatcher repeats.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sluice_cluster_queues::Source;
use sluice_cluster_services::LogId;

/// The highest source from each log. Every dispatcher of a log writes the same output, in order and
/// without gaps, so a source that is not above the highest is a repeat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HighestSources(BTreeMap<LogId, Source>);

impl HighestSources {
    /// Returns `false` for a repeat.
    pub(crate) fn advance(&mut self, source: Source) -> bool {
        let is_new = self.0.get(&source.log).is_none_or(|highest| source > *highest);
        if is_new {
            self.0.insert(source.log, source);
        }
        is_new
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Source> {
        self.0.values().copied()
    }
}
