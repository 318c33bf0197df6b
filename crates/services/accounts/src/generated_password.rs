//! The password that Sluice generates for the first administrator.

use sluice_security::random;

/// Leaves out characters that look similar. `3` occurs twice, to pad the alphabet to 32 characters.
const ALPHABET: &[u8; 32] = b"abcdefghjkmnpqrstuvwxyz234567893";
const LENGTH: usize = 20;

/// Returns a password with about 99 bits of entropy: almost five bits per character.
pub(super) fn generate() -> String {
    let letter = |byte: u8| char::from(ALPHABET[usize::from(byte) % ALPHABET.len()]);
    random::<LENGTH>().into_iter().map(letter).collect()
}

pub(super) fn has_generated_form(password: &str) -> bool {
    password.len() == LENGTH && password.bytes().all(|byte| ALPHABET.contains(&byte))
}
