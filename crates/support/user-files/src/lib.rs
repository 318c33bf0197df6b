//! Reads the files that users give to Sluice: YAML, JSON, CSV, PEM and those of other brokers.
//!
//! A parser gets UTF-8 without a byte order mark, and with LF at the end of each line. This crate
//! never guesses an encoding, because a wrong guess would change a password.
//!
//! Errors name the line and the remedy. They never quote the file, which may contain secrets, and
//! leave it to the caller to name the path.

pub mod csv;
mod pem_sections;
mod text;

pub use pem_sections::{parse_pem, read_pem, read_pem_sections};
pub use text::{normalize_text, read_text, read_text_from};
