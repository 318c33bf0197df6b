//! The parts of errors that everyone may see. The rest can quote a secret or a payload.

use sluice_integrations::{TRIGGER_FAILED, without_response_body};

/// A colon and the reason for the last rejection follow.
pub(super) const HOLDING: &str = "holding messages, because all recent ones were rejected";

/// The beginning of the error in an integration's status.
pub fn public_error(error: &str) -> &str {
    let error = error.split_inclusive(TRIGGER_FAILED).next().unwrap_or(error);
    match error.strip_prefix(HOLDING).and_then(|rest| rest.strip_prefix(": ")) {
        Some(reason) if !is_http_status(reason) => HOLDING,
        Some(_) | None => without_response_body(error),
    }
}

/// For the reason why a message was rejected. A database or an expression names the offending value
/// in its own words, so no part of such a reason is safe.
pub fn public_reason(reason: &str) -> &str {
    if is_http_status(reason) {
        without_response_body(reason)
    } else {
        "hidden, because the reason can quote the payload"
    }
}

fn is_http_status(reason: &str) -> bool {
    reason.starts_with("the service responded with status ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_words_of_a_trigger_are_not_public() {
        assert_eq!(public_error(&format!("{TRIGGER_FAILED}: 42 is too hot")), TRIGGER_FAILED);
        assert_eq!(public_error("cannot connect: refused"), "cannot connect: refused");
    }
}
