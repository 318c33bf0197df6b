//! Which past messages are kept.

use sluice_settings::{Reader, items};
use sluice_storage::{HistoryConfig, HistoryPolicy};

use super::auto;

const AUTO_MAX_BYTES: usize = 256 << 20;
const VOLUME_DIVISOR: u64 = 16;

pub(super) fn read(r: &mut Reader<'_>, log_volume_bytes: Option<u64>) -> HistoryConfig {
    const EXCLUDED: &str = "history.messages.excluded-topics";
    let choices = [("auto", None), ("true", Some(true)), ("false", Some(false))];
    let enabled = r.choice("history.messages.enabled", &choices);
    let max_age = r.seconds("history.messages.max-age-seconds", HistoryPolicy::AGE_SECONDS);
    let auto_bytes = auto::share(log_volume_bytes, VOLUME_DIVISOR, AUTO_MAX_BYTES) as u64;
    let max_bytes = auto::read(r, "history.messages.max-bytes", "bytes", HistoryPolicy::BYTES)
        .unwrap_or(auto_bytes.max(*HistoryPolicy::BYTES.start()));
    let excluded: Vec<_> = items(r.text(EXCLUDED).unwrap_or_default()).map(String::from).collect();
    r.checked(EXCLUDED, HistoryPolicy::check_excluded(&excluded));
    let max_age_ms = max_age.as_millis() as u64;
    let policy = HistoryPolicy {
        enabled: enabled == Some(true),
        max_age_ms,
        max_bytes,
        excluded,
        ..HistoryPolicy::default()
    };
    HistoryConfig { policy, is_fixed: enabled.is_some() }
}
