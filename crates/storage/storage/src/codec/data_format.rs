//! The overall version of the stored data: the data folder of a single node, and the records in
//! Kafka and Redis.
//!
//! Each kind of record has a version of its own. The overall version lets an older release refuse
//! newer data before it writes anything, instead of failing at the first record that it cannot
//! read.
//!
//! To change a format, let one release read the new format, and the next one write it. That way,
//! two consecutive releases can use the same data, and an upgrade can be rolled back
//! (docs/upgrades.md).

use crate::operation::StorageError;

/// The newest format of a data folder or a backup that this release can read.
const READABLE_FORMAT: u32 = 3;
/// The format in which this release writes them, until a node needs [`LINKS_FORMAT`].
const WRITTEN_FORMAT: u32 = 1;
/// The format of a data folder in which copies may be links to their original messages.
const LINKS_FORMAT: u32 = 3;
/// The format of the data in Kafka and Redis.
const CLUSTER_FORMAT: u32 = 2;

const _: () = assert!(WRITTEN_FORMAT <= READABLE_FORMAT && LINKS_FORMAT <= READABLE_FORMAT);

/// The format of the stored data, and the release that first wrote this format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataFormat {
    pub number: u32,
    /// The Sluice release that first wrote this format to this data folder or cluster.
    pub release: String,
}

impl DataFormat {
    pub fn current() -> Self {
        Self { number: WRITTEN_FORMAT, release: env!("CARGO_PKG_VERSION").to_owned() }
    }

    /// The suffix matters to builds that have the same version, but read only format 1. Without
    /// it, they would take the new number for damage, and offer to repair the folder.
    pub fn with_links() -> Self {
        Self { number: LINKS_FORMAT, release: format!("{}+links", env!("CARGO_PKG_VERSION")) }
    }

    /// Whether a data folder or a backup in this format may contain links.
    pub fn has_links(&self) -> bool {
        self.number >= LINKS_FORMAT
    }

    pub fn cluster() -> Self {
        Self { number: CLUSTER_FORMAT, ..Self::current() }
    }

    /// Encodes the format as a line of text, for example `1 0.1.0`.
    pub fn encode(&self) -> String {
        format!("{} {}\n", self.number, self.release)
    }

    /// Parses the output of [`Self::encode`]. `location` names its source in error messages.
    pub fn decode(text: &str, location: &str) -> Result<Self, StorageError> {
        let fields = text.trim_end().split_once(' ');
        let fields = fields.and_then(|(number, release)| Some((number.parse().ok()?, release)));
        let Some((number, release)) = fields else {
            return Err(StorageError::Damaged(format!(
                "{location} contains {text:?} instead of a data format, for example \"1 0.1.0\""
            )));
        };
        Ok(Self { number, release: release.to_owned() })
    }

    /// Returns an error if this release cannot read the data in `location`.
    pub fn check(&self, location: &str) -> Result<(), StorageError> {
        self.check_up_to(READABLE_FORMAT, location)
    }

    /// Returns an error if this release can neither read nor convert the data of a cluster.
    pub fn check_cluster(&self) -> Result<(), StorageError> {
        self.check_up_to(CLUSTER_FORMAT, "the data in Kafka and Redis")
    }

    fn check_up_to(&self, readable: u32, location: &str) -> Result<(), StorageError> {
        if self.number <= readable {
            return Ok(());
        }
        Err(StorageError::Rejected(format!(
            "{location} was written by Sluice {} in data format {}, and Sluice {} reads only \
             formats up to {readable}: start the newer release again, or restore a \
             backup from before the upgrade. Nothing was changed",
            self.release,
            self.number,
            env!("CARGO_PKG_VERSION")
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_newer_formats_are_refused() {
        let current = DataFormat::current();
        let read = DataFormat::decode(&current.encode(), "x").expect("reads");
        assert_eq!(read, current);
        read.check("x").expect("is readable");
        let newer = DataFormat::decode(&format!("{} 9.1.0\n", READABLE_FORMAT + 1), "the data");
        let refused = newer.expect("reads").check("the data").expect_err("refused").to_string();
        assert!(refused.contains("the data was written by Sluice 9.1.0"), "{refused}");
        assert!(DataFormat::decode("", "x").is_err() && DataFormat::decode("x y", "x").is_err());
    }
}
