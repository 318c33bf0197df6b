//! The overall version of the stored data: the data folder of a single node, and the records in
//! Kafka and Redis.
//!
//! Each kind of record has a version of its own. The overall version lets an older release refuse
//! newer data before it writes anything, instead of failing at the first record that it cannot
//! read.

use crate::operation::StorageError;

/// The format of a single node's data folder and backups. Earlier formats are read, too.
const NODE_FORMAT: u32 = 3;
/// The format of the data in Kafka and Redis.
const CLUSTER_FORMAT: u32 = 2;
/// The format of a cluster's backups.
const CLUSTER_BACKUP_FORMAT: u32 = 1;

/// The format of the stored data, and the release that first wrote this format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataFormat {
    pub number: u32,
    /// The Sluice release that first wrote this format to this data folder or cluster.
    pub release: String,
}

impl DataFormat {
    pub fn current() -> Self {
        Self { number: NODE_FORMAT, release: env!("CARGO_PKG_VERSION").to_owned() }
    }

    pub fn cluster() -> Self {
        Self { number: CLUSTER_FORMAT, ..Self::current() }
    }

    pub fn cluster_backup() -> Self {
        Self { number: CLUSTER_BACKUP_FORMAT, ..Self::current() }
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
        self.check_up_to(NODE_FORMAT, location)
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
        let newer = DataFormat::decode(&format!("{} 9.1.0\n", NODE_FORMAT + 1), "the data");
        let refused = newer.expect("reads").check("the data").expect_err("refused").to_string();
        assert!(refused.contains("the data was written by Sluice 9.1.0"), "{refused}");
        assert!(DataFormat::decode("", "x").is_err() && DataFormat::decode("x y", "x").is_err());
    }
}
