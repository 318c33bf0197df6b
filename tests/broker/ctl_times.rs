//! The times that `sluice ctl` prints and accepts.

use std::process::{Command, Output};

use serde_json::json;
use sluice_harness::http_service::HttpService;
use sluice_harness::programs::{sluice, text};

/// 2026-01-15 11:00:00, 2026-07-15 10:00:00 and 2026-10-25 00:30:00 UTC.
const WINTER: u64 = 1_768_474_800_000;
const SUMMER: u64 = 1_784_109_600_000;
const REPEATED: u64 = 1_792_888_200_000;
const HOUR: u64 = 3_600_000;

fn ctl_in_berlin(api: &HttpService, arguments: &[&str]) -> Output {
    let mut command = Command::new(sluice());
    command.env_clear().env("TZ", "CET-1CEST,M3.5.0,M10.5.0/3").env("SLUICE_TOKEN", "token");
    command.env("SLUICE_URL", format!("http://127.0.0.1:{}", api.port()));
    command.arg("ctl").args(arguments).output().unwrap()
}

#[test]
fn a_printed_time_selects_its_message_in_every_season() {
    let page = json!({ "data": [{ "time": WINTER + 500 }, { "time": SUMMER + 500 }] });
    let api = HttpService::start(move |_| (200, page.to_string()));
    for (time, since, until) in [
        ("2026-01-15 12:00:00", WINTER, WINTER + 999),
        ("2026-07-15 12:00:00", SUMMER, SUMMER + 999),
        ("2026-10-25 02:30:00", REPEATED, REPEATED + HOUR + 999),
        ("2026-01-15 12:00:00.250", WINTER + 250, WINTER + 250),
        ("2026-01-15T12:00", WINTER, WINTER + 59_999),
        ("2026-01-15", WINTER - 12 * HOUR, WINTER + 12 * HOUR - 1),
        ("2026-01-15T11:00:00Z", WINTER, WINTER),
        ("1768474800000", WINTER, WINTER),
    ] {
        for command in ["messages", "explain"] {
            let output =
                ctl_in_berlin(&api, &[command, "-t", "t", "--since", time, "--until", time]);
            assert!(output.status.success(), "{}", text(&output));
            let line = api.requests().pop().unwrap().line;
            assert!(line.contains(&format!("since={since}&until={until}")), "{time}: {line}");
        }
    }
    let printed = text(&ctl_in_berlin(&api, &["messages", "--since", "14:03"]));
    assert!(printed.contains("2026-01-15 12:00:00\n2026-07-15 12:00:00"), "{printed}");
    // The last one falls into the hour that the clock skips.
    for time in ["30", "2026-02-30", "2026-01-15 1", "25:00", "éééééé", "2026-03-29 02:30:00"]
    {
        let output = ctl_in_berlin(&api, &["messages", "--until", time]);
        assert_eq!(output.status.code(), Some(2), "{time}");
    }
}
