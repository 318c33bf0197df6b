//! Reads the files that users give to Sluice: YAML, JSON, CSV, PEM and those of other brokers.
//!
//! A parser gets UTF-8 without a byte order mark, and with LF at the end of each line. This crate
//! never guesses an encoding, because a wrong guess would change a password.
//!
//! Errors name the line and the remedy. They never quote the file, which may contain secrets, and
//! leave it to the caller to name the path.

pub mod csv;
mod pem;
mod text;

pub use pem::{normalize_pem, read_pem};
pub use text::{normalize_text, read_text, read_text_from};
