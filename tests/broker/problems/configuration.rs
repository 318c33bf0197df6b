//! Certificates, passwords, keys and files.

use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{CertificateParams, KeyPair, date_time_ymd};
use serde_json::json;
use sluice_harness::operator::{Operator, PASSWORD};
use sluice_harness::problem_watcher::Watcher;
use sluice_harness::support::{Connect, WallClock, free_port};
use tempfile::TempDir;

const DAY_S: u64 = 24 * 3600;

fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

#[test]
fn a_certificate_that_expires_a_bad_renewal_and_failing_handshakes() {
    const EXPIRY: &str = "certificate-expiry:listener.ssl.config";
    const RELOAD: &str = "reload-failed:listener.ssl.config";
    let (watcher, clock, port) = (Watcher::new(), WallClock::new(), free_port());
    let (folder, key) = (TempDir::new().unwrap(), KeyPair::generate().unwrap());
    let [certificate_file, key_file] = ["cert.pem", "key.pem"].map(|name| folder.path().join(name));
    let issue = |until_s| {
        let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
        params.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(until_s);
        fs::write(&certificate_file, params.self_signed(&key).unwrap().pem()).unwrap();
    };
    let until_s = now_s() + 1000;
    issue(until_s);
    fs::write(&key_file, key.serialize_pem()).unwrap();
    let broker = clock
        .add_to(watcher.setup())
        .env("LISTENER_SSL_ENABLED", true)
        .env("LISTENER_SSL_BIND_ADDRESS", "127.0.0.1")
        .env("LISTENER_SSL_BIND_PORT", port)
        .env("LISTENER_SSL_PEM_CERT", certificate_file.display())
        .env("LISTENER_SSL_PEM_KEY", key_file.display())
        .env("LISTENER_CERTIFICATES_RELOAD_PERIOD_MS", 200)
        .allow_log("certificate")
        .allow_log("clock")
        .start();
    watcher.finds(&broker, EXPIRY, "warning");
    assert_eq!(broker.metric("certificateExpiryTimeSeconds"), Some(until_s as f64));

    issue(now_s() - DAY_S);
    watcher.finds(&broker, RELOAD, "warning");
    clock.set(2000);
    watcher.finds_while(&broker, "tls-failing", "warning", || {
        for _ in 0..10 {
            let mut plain = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
            plain.write_all(&Connect::v5("without TLS").bytes()).unwrap();
            plain.read_to_end(&mut Vec::new()).ok();
        }
    });
    watcher.finds(&broker, EXPIRY, "critical");

    issue(now_s() + 90 * DAY_S);
    [EXPIRY, RELOAD, "tls-failing"].iter().for_each(|id| watcher.sees_clear(&broker, id));
}

#[test]
fn a_weak_password_and_an_expiring_key() {
    let (watcher, clock) = (Watcher::new(), WallClock::new());
    let broker = clock.add_to(watcher.setup()).allow_log("clock").start();
    let operator = Operator::login(&broker);
    let account = json!({ "username": "careless", "password": "a", "role": "ADMINISTRATOR" });
    operator.post("/api/admin", &account).ok();
    let key = json!({ "name": "ci", "role": "VIEWER", "expirationTime": (now_s() + 4000) * 1000 });
    operator.post("/api/api-keys", &key).ok();
    assert!(!watcher.finds(&broker, "weak-password", "warning").to_string().contains("careless"));
    assert!(watcher.told("api-key-expiry").is_empty());
    clock.set(3500);
    watcher.finds(&broker, "api-key-expiry", "warning");

    let change = json!({ "currentPassword": "a", "newPassword": PASSWORD });
    Operator::login_as(&broker, "careless", "a").post("/api/auth/changePassword", &change).ok();
    operator.delete("/api/api-keys?name=ci").ok();
    watcher.sees_clear(&broker, "weak-password");
    watcher.sees_clear(&broker, "api-key-expiry");
}

#[test]
fn a_reload_that_needs_a_restart_or_fails() {
    const FAILED: &str = "reload-failed:configuration file";
    let (watcher, folder) = (Watcher::new(), TempDir::new().unwrap());
    let file = folder.path().join("sluice.yml");
    let write = |days: &str| fs::write(&file, format!("history:\n  ttl-days: {days}\n")).unwrap();
    write("7");
    let broker = watcher.start(|start| start.config_file(&file).allow_log("cannot reload"));
    let reload_with = |days| {
        write(days);
        Operator::login(&broker).post("/api/reload", &json!({}));
    };
    reload_with("8");
    reload_with("many");
    watcher.finds(&broker, "restart-needed", "warning");
    watcher.finds(&broker, FAILED, "warning");
    reload_with("7");
    watcher.sees_clear(&broker, "restart-needed");
    watcher.sees_clear(&broker, FAILED);
}
