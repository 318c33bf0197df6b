//! Reads the files that users give to Sluice: YAML, JSON, CSV, PEM and those of other brokers.
//!
//! Editors, shells and spreadsheet programs save the same text in different ways. This crate removes
//! these differences, so that a parser sees UTF-8 without byte order marks, and with LF at the end
//! of each line. It never guesses an encoding, because a wrong guess would change a password.
//!
//! Errors name the line and the remedy. They never quote the file, which may contain secrets, and
//! leave it to the caller to name the path.

pub mod csv;
mod pem;
mod text;

pub use pem::{normalize_pem, read_pem};
pub use text::{
    INVALID, normalize_text, read_commented_text, read_mixed_text, read_text, read_text_from,
};
