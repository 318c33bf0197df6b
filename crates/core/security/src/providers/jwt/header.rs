//! The header of a token, and the algorithms that it can name.

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, Header};

use crate::raw_value_key;

pub(super) const HMAC: &[Algorithm] = &[Algorithm::HS256, Algorithm::HS384, Algorithm::HS512];
pub(super) const RSA: &[Algorithm] = &[
    Algorithm::RS256,
    Algorithm::RS384,
    Algorithm::RS512,
    Algorithm::PS256,
    Algorithm::PS384,
    Algorithm::PS512,
];
pub(super) const EDDSA: &[Algorithm] = &[Algorithm::EdDSA];

/// Like `jsonwebtoken::decode_header`, but first rejects a token whose header or claims are not
/// safe to parse (see [`raw_value_key`]).
pub fn decode_header(token: &str) -> jsonwebtoken::errors::Result<Header> {
    if raw_value_key::is_in_token(token) {
        return Err(ErrorKind::InvalidToken.into());
    }
    jsonwebtoken::decode_header(token)
}
