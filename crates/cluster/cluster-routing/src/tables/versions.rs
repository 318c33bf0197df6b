//! The values that one row has had since the floor.

use sluice_storage::LogOffset;

/// From this control position on, the row has this value. `None` is a deletion.
type Version<T> = (LogOffset, Option<T>);

/// Most rows have one version, which needs no allocation.
#[derive(Debug)]
pub(super) enum Versions<T> {
    One(Version<T>),
    /// Oldest first.
    Many(Vec<Version<T>>),
}

impl<T> Default for Versions<T> {
    fn default() -> Self {
        Self::One((LogOffset::ZERO, None))
    }
}

impl<T: PartialEq> Versions<T> {
    pub(super) fn at(&self, position: LogOffset) -> Option<&T> {
        let all = match self {
            Self::One(version) => std::slice::from_ref(version),
            Self::Many(versions) => versions,
        };
        all[..count_up_to(all, position)].last()?.1.as_ref()
    }

    /// Whether the row has no value at any position.
    pub(super) fn is_empty(&self) -> bool {
        matches!(self, Self::One((_, None)))
    }

    /// Adds the newest version. Returns whether it has replaced one, which must be pruned later.
    pub(super) fn push(&mut self, position: LogOffset, value: Option<T>) -> bool {
        if self.at(position) == value.as_ref() {
            return false;
        }
        *self = match std::mem::take(self) {
            Self::One((_, None)) => Self::One((position, value)),
            Self::One(old) => Self::Many(vec![old, (position, value)]),
            Self::Many(mut versions) => {
                versions.push((position, value));
                Self::Many(versions)
            }
        };
        matches!(self, Self::Many(_))
    }

    /// Forgets the versions that were replaced at or below `floor`.
    pub(super) fn prune(&mut self, floor: LogOffset) {
        let Self::Many(versions) = self else { return };
        versions.drain(..count_up_to(versions, floor).saturating_sub(1));
        if versions.len() == 1 {
            *self = Self::One(versions.remove(0));
        }
    }
}

fn count_up_to<T>(versions: &[Version<T>], position: LogOffset) -> usize {
    versions.partition_point(|(since, _)| *since <= position)
}
