//! The error for a record that no node can get past.

use std::fmt::Display;

use sluice_storage::StorageError;

pub const REPAIR_ADVICE: &str = "`sluice repair` saves what is readable (docs/repair.md)";

pub fn damaged(text: impl Display) -> StorageError {
    StorageError::Damaged(format!("{text}; {REPAIR_ADVICE}"))
}
