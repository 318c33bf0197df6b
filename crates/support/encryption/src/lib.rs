//! Encrypts backups in the [age](https://age-encryption.org/v1) format, as streams.
//!
//! [`Encryption`] writes, [`Decryption`] reads, and a [`ScratchFile`] keeps intermediate data off
//! the disk in clear text. All of them block. Errors never quote a key or a passphrase.

mod decryption;
mod encryption;
mod key_list;
mod scratch;

pub use decryption::{Decryption, MAGIC};
pub use encryption::Encryption;
pub use scratch::ScratchFile;
