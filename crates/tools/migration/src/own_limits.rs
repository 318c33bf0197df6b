//! The ranges of Sluice's settings, and the restrictions that other brokers lack.

use std::ops::RangeInclusive;

use crate::Import;

/// A listener's `max_payload_size`, which limits whole packets.
pub(crate) const PACKET_BYTES: RangeInclusive<u64> = 128..=268_435_460;
/// In these settings, 0 means unlimited.
pub(crate) const CONNECTIONS: RangeInclusive<u64> = 0..=10_000_000;
/// In MQTT, an expiry interval of `u32::MAX` would mean that the session never expires.
pub(crate) const SESSION_SECONDS: RangeInclusive<u64> = 1..=u32::MAX as u64 - 1;
pub(crate) const QUEUED_MESSAGES: RangeInclusive<u64> = 1..=100_000_000;
/// The largest value is 136 years, and stands for no expiry.
pub(crate) const QUEUED_SECONDS: RangeInclusive<u64> = 1..=u32::MAX as u64;

/// Returns the value of `range` that is nearest to that of `option`, and reports a difference.
pub(crate) fn nearest(
    option: &str,
    value: u64,
    range: RangeInclusive<u64>,
    unit: &str,
    import: &mut Import,
) -> u64 {
    let nearest = value.clamp(*range.start(), *range.end());
    if nearest != value {
        let end = if nearest < value { "highest" } else { "lowest" };
        import.notes.push(format!("{option}: {nearest} {unit}, the {end} value that Sluice takes"));
    }
    nearest
}

/// Call this after the providers are enabled.
pub(crate) fn report_session_ownership(import: &mut Import) {
    let enables_provider = |(key, value): &(String, String)| {
        key.starts_with("security.mqtt.") && key.ends_with(".enabled") && value == "true"
    };
    if import.settings.iter().any(enables_provider) {
        import.defaults.push(
            "a session belongs to its user: until it ends, another user cannot connect with the \
             same client ID; `sluice ctl clients remove ID` frees the ID"
                .into(),
        );
    }
}

/// Names the limits that Sluice has by default, and that neither Mosquitto nor EMQX has.
pub(crate) fn report(import: &mut Import) {
    report_session_ownership(import);
    import.defaults.push(
        "a client may have an ID of 1024 bytes, 2000 filters with +, and 256 shared \
         subscriptions; without a persistent session, up to 10,000 messages wait for it, for 10 \
         minutes; memory limits the sessions and retained messages (docs/limits.md)"
            .into(),
    );
}
