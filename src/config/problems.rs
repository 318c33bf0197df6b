//! The settings under `problems`.

use std::path::PathBuf;

use sluice_server::problems::{Config, Format, Target, WebhookConfig};
use sluice_settings::Reader;
use sluice_telemetry::problems::Severity;

use super::auto;

const MAX_BYTES: u64 = 1 << 50;
const MAX_AUTO_DISK_BYTES: u64 = 2 << 30;

pub(super) fn read(r: &mut Reader<'_>, memory: Option<u64>, volume: Option<u64>) -> Config {
    Config {
        window: r.seconds("problems.window-s", 1..=3600),
        memory_bytes: auto::read(r, "problems.memory-bytes", "bytes", 1..=MAX_BYTES)
            .or(memory.map(|bytes| bytes / 10 * 9)),
        disk_free_bytes: auto::read(r, "problems.disk-free-bytes", "bytes", 0..=MAX_BYTES)
            .unwrap_or(volume.map_or(0, |bytes| MAX_AUTO_DISK_BYTES.min(bytes / 10))),
        startup_wait: r.seconds("problems.startup-wait-s", 1..=86_400),
        webhook: webhook(r),
    }
}

fn webhook(r: &mut Reader<'_>) -> WebhookConfig {
    let severities = Severity::ALL.map(|severity| (severity.text(), severity));
    let min_severity = r.choice("problems.webhook.min-severity", &severities);
    let format = r.choice("problems.webhook.format", &Format::CHOICES);
    let url = r.secret("problems.webhook.url").map(str::to_owned);
    let config = WebhookConfig {
        target: url.map(|url| Target { url, format, min_severity }),
        ca_file: r.text("problems.webhook.ca-file").map(PathBuf::from),
    };
    if let Some(webhook) = config.webhook() {
        r.checked("problems.webhook", webhook.check());
    }
    config
}
