//! `sluice import` from a broker that is running.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::{Value, json};
use sluice_harness::http_service::{HttpRequest, HttpService};
use sluice_harness::programs::text;
use sluice_harness::scenarios::live_move::apis::{
    self, SECRET, emqx_arguments, emqx_client, emqx_subscription, error, parameter, tbmq_arguments,
    tbmq_session, tbmq_subscription, with,
};
use sluice_harness::scenarios::live_move::{guide, sessions};
use tempfile::TempDir;

/// Returns the report of a dry run.
#[track_caller]
fn preview(arguments: &str) -> String {
    let folder = TempDir::new().unwrap();
    let output = apis::import(folder.path(), Vec::new(), &format!("{arguments} --dry-run"), SECRET);
    assert!(output.status.success(), "{}", text(&output));
    text(&output)
}

#[track_caller]
fn assert_refused(arguments: &str, secret: &str, expected: &str) {
    let folder = TempDir::new().unwrap();
    let output = apis::import(folder.path(), Vec::new(), arguments, secret);
    let report = text(&output);
    assert!(!output.status.success() && report.contains(expected), "{expected}: {report}");
    assert!(!report.contains(secret) && !report.contains('\x1b'), "{report}");
    assert!(!folder.path().join("data").exists() && !folder.path().join("sluice.yml").exists());
}

fn emqx_fleet(count: usize) -> Vec<Value> {
    (0..count).map(|n| emqx_client(&format!("d{n}"), &[emqx_subscription("t")])).collect()
}

fn tbmq_fleet(count: usize) -> Vec<Value> {
    (0..count).map(|n| tbmq_session(&format!("d{n}"), &[tbmq_subscription("t")])).collect()
}

/// A service that also tells `respond` how many earlier requests contained `part`.
fn counting(
    part: &'static str,
    respond: impl Fn(&HttpRequest, usize) -> (u16, String) + Send + Sync + 'static,
) -> HttpService {
    let count = AtomicUsize::new(0);
    HttpService::start(move |request| {
        respond(request, count.fetch_add(request.line.contains(part).into(), Ordering::SeqCst))
    })
}

#[test]
fn sessions_of_emqx_and_tbmq_keep_receiving() {
    sessions::imported_sessions_keep_receiving(|start| vec![start.start()]);
}

#[test]
#[cfg_attr(not(feature = "databases"), ignore = "needs the feature databases")]
fn a_user_from_a_database_resumes_an_imported_session() {
    use sluice_harness::databases::{DatabaseServer, Kind, PASSWORD};
    use sluice_harness::support::{Client, Connect, Start};

    let redis = DatabaseServer::start(Kind::Redis);
    redis.run("HSET user:pump password_hash pw");
    let mut broker = Start::new()
        .env("SECURITY_MQTT_DATABASE_ENABLED", true)
        .env("SECURITY_MQTT_DATABASE_URL", format!("redis://127.0.0.1:{}/0", redis.port()))
        .env("SECURITY_MQTT_DATABASE_PASSWORD", PASSWORD)
        .env("SECURITY_MQTT_DATABASE_LOGIN_QUERY", "HMGET user:$${username} password_hash")
        .env("SECURITY_MQTT_DATABASE_HASH", "plain")
        .env("SECURITY_MQTT_DATABASE_NO_MATCH", "allow")
        .env("SECURITY_MQTT_DATABASE_TIMEOUT_MS", 60_000)
        .start();
    broker.stop();
    let emqx = HttpService::start(|request| apis::emqx(request, &emqx_fleet(1)));
    let arguments = emqx_arguments(emqx.port());
    let output = apis::import(broker.folder(), broker.storage_settings(), &arguments, SECRET);
    assert!(output.status.success(), "{}", text(&output));
    broker.start_again();
    let connect =
        |id| Client::connect(&broker, &Connect::v5(id).persistent().user("pump").password("pw"));
    connect("publisher").publish("t", "kept", 1);
    assert_eq!(connect("d0").recv_and_ack().payload(), "kept");
}

#[test]
fn the_report_begins_with_what_sessions_lose() {
    let client = |id, changes| with(emqx_client(id, &[emqx_subscription("t")]), changes);
    let clients = [
        client("behind\x1b[2J\n", json!({ "mqueue_len": 40, "inflight_cnt": 2 })),
        client("asleep", json!({ "durable": true, "connected": false })),
        client("tenant", json!({ "mountpoint": "acme/" })),
        client("gone", json!({ "subscriptions": null })),
        client("unanswered", json!({ "subscriptions": [] })),
        client("$integration/1", json!({})),
        client("clean", json!({ "expiry_interval": 0 })),
        client("late", json!({ "connected": false, "disconnected_at": "2020-01-01T00:00:00Z" })),
        emqx_client("odd", &["a/#/b", "$stream/s", "t"].map(emqx_subscription)),
    ];
    let emqx = HttpService::start(move |request| apis::emqx(request, &clients));
    let report = preview(&emqx_arguments(emqx.port()));
    let (stops, rest) = report.split_once("Would import:").unwrap();
    assert!(stops.starts_with("Will stop working:\n"), "{report}");
    for end in [
        r"before they move: behind\u{1b}[2J\n (42), asleep (not counted)",
        "as its mount_point: tenant (acme/)",
        ": gone",
        ": unanswered",
        r#"client IDs: "behind\u{1b}[2J\n", "$integration/1""#,
        "not imported: a/#/b of odd, $stream/s of odd",
    ] {
        assert!(stops.lines().any(|line| line.ends_with(end)), "{end} is missing in: {report}");
    }
    assert!(rest.contains("sessions: 4\n  subscriptions: 3\n"), "{report}");
    assert!(rest.contains("expired sessions, not imported: late\n"), "{report}");

    let offline = |session| with(session, json!({ "connectionState": "DISCONNECTED" }));
    let sessions: Vec<Value> = tbmq_fleet(52).into_iter().map(offline).collect();
    let tbmq = HttpService::start(move |request| apis::tbmq(request, &sessions));
    let report = preview(&tbmq_arguments(tbmq.port()));
    assert!(report.contains("stay in TBMQ") && report.contains("d49 and 2 more\n"), "{report}");
}

/// Clients without a persistent session leave from the front of the list while it is read, and
/// others keep joining at its end.
#[test]
fn no_session_is_missed_when_pages_shift() {
    fn list(pages_read: usize, fleet: Vec<Value>, clean: fn(&str) -> Value) -> Vec<Value> {
        let leaving = (pages_read..3).map(|n| clean(&format!("leaving-{n}")));
        leaving.chain(fleet).chain([clean(&format!("joining-{pages_read}"))]).collect()
    }
    let emqx = counting("page=", |request, pages_read| {
        let clean = |id: &str| with(emqx_client(id, &[]), json!({ "expiry_interval": 0 }));
        let durable = emqx_fleet(35).into_iter().map(|it| with(it, json!({ "durable": true })));
        apis::emqx(request, &list(pages_read, durable.collect(), clean))
    });
    let tbmq = counting("sortOrder", |request, pages_read| {
        let clean = |id: &str| with(tbmq_session(id, &[]), json!({ "cleanStart": true }));
        apis::tbmq(request, &list(pages_read, tbmq_fleet(35), clean))
    });
    for arguments in [emqx_arguments(emqx.port()), tbmq_arguments(tbmq.port())] {
        let report = preview(&arguments);
        assert!(report.starts_with("Would import"), "{report}");
        assert!(report.contains("sessions: 35\n  subscriptions: 35\n"), "{report}");
    }
}

#[test]
fn a_list_that_keeps_growing_is_reported() {
    let emqx = counting("page=", |request, pages| apis::emqx(request, &emqx_fleet(pages + 1)));
    let report = preview(&emqx_arguments(emqx.port()));
    assert!(report.contains("the newest may be missing"), "{report}");
}

#[test]
fn a_request_that_fails_once_is_repeated() {
    let emqx = counting("GET", |request, earlier| match earlier {
        1 => error(503, "restarting"),
        6 => error(429, "slow down"),
        _ => apis::emqx(request, &emqx_fleet(12)),
    });
    let report = preview(&emqx_arguments(emqx.port()));
    assert!(report.contains("sessions: 12\n  subscriptions: 12\n"), "{report}");
}

#[test]
fn a_failure_halfway_imports_nothing() {
    let same_page = json!({ "data": emqx_fleet(1), "meta": { "hasnext": true } }).to_string();
    let incomplete = json!({ "data": [{ "clientid": "x", "connected": true }], "meta": {} });
    for (part, reply, expected) in [
        ("page=2", error(500, "bad rpc\x1b[2J"), "page=2: status 500: bad rpc"),
        ("page=2", error(404, ""), "the page does not exist"),
        ("page=2", (200, "<html>".into()), "not JSON"),
        ("page=2", (200, String::new()), "expected a page"),
        ("page=2", (200, incomplete.to_string()), "missing field `expiry_interval`"),
        ("page=", (200, same_page), "the pages do not end"),
        ("page=", error(404, ""), "is this the dashboard of EMQX"),
        ("/d11/", error(403, "denied"), "d11/subscriptions: status 403"),
        ("/d11/", (302, String::new()), "status 302"),
        ("/d11/", (200, "{}".into()), "expected a sequence"),
    ] {
        let emqx = HttpService::start(move |request| match request.line.contains(part) {
            true => reply.clone(),
            false => apis::emqx(request, &emqx_fleet(12)),
        });
        assert_refused(&emqx_arguments(emqx.port()), SECRET, expected);
    }
    let empty_page = json!({ "data": [], "hasNext": true }).to_string();
    for (part, reply, expected) in [
        ("clientId=d7", error(401, "Token has expired"), "Token has expired"),
        ("page=1", error(404, ""), "the page does not exist"),
        ("retained-msg", (200, empty_page), "the pages do not end"),
    ] {
        let tbmq = HttpService::start(move |request| match request.line.contains(part) {
            true => reply.clone(),
            false => apis::tbmq(request, &tbmq_fleet(12)),
        });
        assert_refused(&tbmq_arguments(tbmq.port()), SECRET, expected);
    }
}

#[test]
fn wrong_arguments_are_explained_without_the_secret() {
    let emqx = HttpService::start(|request| apis::emqx(request, &emqx_fleet(1)));
    let arguments = emqx_arguments(emqx.port());
    assert_refused(&arguments, "mistyped", "status 401: Check api_key");
    assert_refused(
        &arguments.replace("//", &format!("//key:{SECRET}@")),
        SECRET,
        "without a password",
    );
    assert_refused(&arguments.replace("http://", ""), SECRET, "expected a URL");
    assert_refused(&format!("{arguments} --via-bridge absent"), SECRET, "let the bridge connect");
}

#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn the_guide_moves_a_busy_fleet_from_mosquitto() {
    guide::a_fleet_moves_without_loss(|start| vec![start.start()], 6, 30);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "slow: use `tests/run broker-long`"]
    fn an_endless_reply_is_cut_off() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            stream.read_exact(&mut [0]).unwrap();
            stream.write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n").unwrap();
            while stream.write_all(&[b' '; 1 << 16]).is_ok() {}
        });
        assert_refused(&emqx_arguments(port), SECRET, "exceeds 256 MiB");
    }

    #[test]
    #[ignore = "slow: use `tests/run broker-long`"]
    fn the_guide_moves_a_large_fleet_from_mosquitto() {
        guide::a_fleet_moves_without_loss(|start| vec![start.start()], 60, 100);
    }

    #[test]
    #[ignore = "slow: use `tests/run broker-long`"]
    fn a_list_with_ever_new_pages_is_cut_off() {
        let emqx = HttpService::start(|request| {
            let client = emqx_client(&parameter(request, "page").unwrap(), &[]);
            (200, json!({ "data": [client], "meta": { "hasnext": true } }).to_string())
        });
        assert_refused(&emqx_arguments(emqx.port()), SECRET, "the pages do not end");
    }
}

#[test]
fn an_import_from_tbmq_logs_in_again_when_its_token_expires() {
    let (logins, requests) = (AtomicUsize::new(0), AtomicUsize::new(0));
    // Each token is good for five requests.
    let tbmq = HttpService::start(move |request| {
        if request.line.contains("/api/auth/login") {
            logins.fetch_add(1, Ordering::SeqCst);
        } else if requests.load(Ordering::SeqCst) >= 5 * logins.load(Ordering::SeqCst) {
            return error(401, "Token has expired");
        } else {
            requests.fetch_add(1, Ordering::SeqCst);
        }
        apis::tbmq(request, &tbmq_fleet(12))
    });
    let report = preview(&tbmq_arguments(tbmq.port()));
    assert!(report.contains("persistent sessions: 12"), "{report}");

    let refusing = HttpService::start(|request| match request.line.contains("/api/auth/login") {
        true => apis::tbmq(request, &[]),
        false => error(401, "Token has expired"),
    });
    assert_refused(&tbmq_arguments(refusing.port()), SECRET, "Token has expired");
    assert_eq!(refusing.requests().len(), 4);
}
