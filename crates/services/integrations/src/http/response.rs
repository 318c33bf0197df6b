//! Decides what the response of an HTTP service means for the messages in the request.

use std::time::{Duration, SystemTime};

use hyper::header::{CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use sluice_outbound::HttpResponse;

use crate::TemporaryError;
use crate::batch::Failure;

/// Maximum number of characters of a response body quoted in an error.
const MAX_QUOTED_CHARS: usize = 200;

const STATUS_PREFIX: &str = "responded with status ";

pub(super) const WEB_PAGE: &str = "the service redirects to a web page, which may be a login \
                                   form; check the credentials, or use the final URL";

/// Only statuses that blame the message reject it. Other errors, such as a wrong password or host,
/// can be corrected without losing messages.
pub(super) fn interpret(response: &HttpResponse, url_has_expressions: bool) -> Result<(), Failure> {
    let retry_after = response.headers.get(RETRY_AFTER).and_then(parse_retry_after);
    let temporary = || {
        let message = describe(response);
        Failure::Temporary(TemporaryError { message, retry_after, ..TemporaryError::default() })
    };
    // After See Other, the response is to a request without the messages.
    let can_reject = !response.redirects.contains(&303);
    Err(match response.status {
        _ if is_web_page(response) => Failure::temporary(WEB_PAGE),
        200..=299 => return Ok(()),
        // Bad Request, Conflict, Content Too Large, URI Too Long, Unsupported Media Type,
        // Unprocessable Content, Request Header Fields Too Large.
        400 | 409 | 413 | 414 | 415 | 422 | 431 if can_reject => {
            Failure::Rejected(describe(response))
        }
        // Not Found, Gone.
        404 | 410 if can_reject && url_has_expressions => Failure::Rejected(describe(response)),
        _ if retry_after.is_some() => temporary(),
        // These concern the URL or the credentials.
        300..=399 | 401 | 404 | 405 | 410 if !url_has_expressions => temporary(),
        // Proxy Authentication Required, Too Many Requests, Service Unavailable.
        407 | 429 | 503 => temporary(),
        _ => Failure::Suspect(describe(response)),
    })
}

/// Gateways redirect unknown callers to a login page, whose status says nothing about a message.
pub(super) fn is_web_page(response: &HttpResponse) -> bool {
    let is_html = |value: &HeaderValue| {
        let media_type = value.as_bytes().to_ascii_lowercase();
        media_type.starts_with(b"text/html") || media_type.starts_with(b"application/xhtml")
    };
    !response.redirects.is_empty() && response.headers.get(CONTENT_TYPE).is_some_and(is_html)
}

pub(super) fn describe(response: &HttpResponse) -> String {
    let body = String::from_utf8_lossy(&response.body);
    let body = body.split_whitespace().collect::<Vec<_>>().join(" ");
    let body: String = body.chars().take(MAX_QUOTED_CHARS).collect();
    let redirect = if response.redirects.is_empty() { "" } else { " after a redirect" };
    let reason = format!("the service {STATUS_PREFIX}{}{redirect}: {body}", response.status);
    reason.trim_end_matches([':', ' ']).to_owned()
}

/// Truncates an error after the HTTP status code. The response body can echo secrets from the
/// request.
pub fn without_response_body(error: &str) -> &str {
    let Some(start) = error.find(STATUS_PREFIX) else { return error };
    error[start..].find(':').map_or(error, |end| &error[..start + end])
}

/// Parses a `Retry-After` header, which contains a number of seconds or a date.
fn parse_retry_after(value: &HeaderValue) -> Option<Duration> {
    let text = value.to_str().ok()?;
    if let Ok(seconds) = text.parse() {
        return Some(Duration::from_secs(seconds));
    }
    httpdate::parse_http_date(text).ok()?.duration_since(SystemTime::now()).ok()
}
