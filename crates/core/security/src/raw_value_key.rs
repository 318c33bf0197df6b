//! Detects JSON that can overflow the stack when it is parsed into a `serde_json::Value`.
//!
//! With the `raw_value` feature, which axum enables, `Value` parses the string under [`KEY`] with a
//! new parser. That resets the depth limit, so nested strings can overflow the stack. Some fields
//! of the REST API are parsed into `Value`. `jsonwebtoken` does the same with unknown fields, and
//! for a token's header it does so before it verifies the signature.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

/// The object key that `serde_json` reserves for raw values.
pub const KEY: &str = "$serde_json::private::RawValue";

/// Whether the header or the claims of a JSON Web Token contain the key.
pub fn is_in_token(token: &str) -> bool {
    let mut parts = token.split('.').take(2);
    parts.any(|part| URL_SAFE_NO_PAD.decode(part).is_ok_and(|json| is_in_json(&json)))
}

/// Whether the text of the key occurs anywhere, with or without escapes.
pub fn is_in_json(json: &[u8]) -> bool {
    (0..json.len()).any(|start| KEY.bytes().try_fold(&json[start..], strip_character).is_some())
}

/// Removes this ASCII character, or its Unicode escape, from the start of `json`.
fn strip_character(json: &[u8], character: u8) -> Option<&[u8]> {
    if let Some(rest) = json.strip_prefix(&[character]) {
        return Some(rest);
    }
    let (digits, rest) = json.strip_prefix(br"\u")?.split_at_checked(4)?;
    let code = u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()?;
    (code == character).then_some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_do_not_hide_the_raw_value_key() {
        assert!(is_in_json(br#"{"\u0024serde\u005Fjson\u003a:private::RawValu\u0065":"1"}"#));
        assert!(!is_in_json(br#"{"typ":"at\u002Bjwt","$serde_json":"\u00"#));
    }
}
