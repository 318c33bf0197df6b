//! MQTT.js in a web page, with Chromium, over WebSocket with and without TLS.

use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sluice_harness::http_service::HttpService;
use sluice_harness::programs::{chromium, packages_folder};
use sluice_harness::support::{Start, Transport};

use crate::listeners::Listeners;

/// Long, because a browser starts slowly on a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(90);

struct Browser(Child);

impl Drop for Browser {
    fn drop(&mut self) {
        let _result = self.0.kill();
        let _status = self.0.wait();
    }
}

/// The JavaScript source of MQTT.js.
fn library() -> String {
    std::fs::read_to_string(packages_folder().join("node_modules/mqtt/dist/mqtt.min.js"))
        .expect("the npm package mqtt is missing: use `tests/run install`")
}

/// Covers all protocol versions and QoS levels, with small payloads and payloads of 50 KB.
#[test]
#[ignore = "needs Chromium: use `tests/run`"]
fn mqttjs_works_in_a_browser() {
    let (program, library) = (chromium(), library());
    let listeners = Listeners::start(Start::new());
    let result: Arc<Mutex<Option<String>>> = Arc::default();
    let page_result = Arc::clone(&result);
    let service = HttpService::start(move |request| {
        let path = request.line.split(' ').nth(1).unwrap_or_default();
        match path.split('?').next().unwrap_or_default() {
            "/" => (200, include_str!("../third_party/page.html").to_owned()),
            "/mqtt.js" => (200, library.clone()),
            "/done" => {
                *page_result.lock() = Some(request.body.clone());
                (200, String::new())
            }
            _ => (404, String::new()),
        }
    });
    let (ws, wss) = (listeners.port(Transport::Ws), listeners.port(Transport::Wss));
    let brokers = format!("broker=ws://127.0.0.1:{ws}/mqtt&broker=wss://localhost:{wss}/mqtt");
    let page = format!("http://127.0.0.1:{}/?{brokers}", service.port());
    let profile = tempfile::tempdir().unwrap();
    let browser = Command::new(program)
        .args(["--headless", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage"])
        .args(["--no-first-run", "--disable-extensions", "--ignore-certificate-errors"])
        .arg(format!("--user-data-dir={}", profile.path().display()))
        .arg(page)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    let _browser = Browser(browser.unwrap());
    let deadline = Instant::now() + TIMEOUT;
    while result.lock().is_none() {
        assert!(Instant::now() < deadline, "no result from the page: {:?}", service.requests());
        std::thread::sleep(Duration::from_millis(50));
    }
    assert_eq!(result.lock().as_deref(), Some("passed"));
}
