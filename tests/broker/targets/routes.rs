//! Redirects and proxies.

use std::io::{BufRead, BufReader, Write, copy};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use serde_json::json;
use sluice_harness::certificate_authority::Authority;
use sluice_harness::http_service::HttpService;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Client, Connect, TIMEOUT};

use super::{accepting, create, draft, posts, status, url_of};

/// Unlike `localhost`, this name of the test's own machine is not exempt from proxies.
const PROXIED_HOST: &str = "localhost.";

fn redirecting(status: u16, location: &str) -> HttpService {
    let service = HttpService::start(move |_| (status, String::new()));
    service.add_header(&format!("Location: {location}"));
    service
}

#[test]
fn a_message_follows_a_redirect_without_its_credentials() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut client = Client::connect(&broker, &Connect::v5("publisher"));
    for (code, forwarded) in [(301, 1), (302, 1), (303, 0), (307, 1), (308, 1)] {
        let (name, new) = (code.to_string(), accepting());
        let old = redirecting(code, &url_of(&new));
        let settings = json!({ "clientConfiguration": {
            "credentials": { "type": "bearer", "token": "secret" },
            "headers": { "X-Site": "secret" },
        }});
        let path = create(&operator, &draft(&name, &url_of(&old), settings));
        client.publish(&name, "reading", 1);
        broker.eventually("the message is sent", |_| status(&operator, &path)["sent"] == 1);
        assert_eq!((posts(&old).len(), posts(&new).len()), (1, forwarded), "{code}");
        let request = &new.requests()[0];
        assert_eq!(request.body, posts(&old)[0].body.repeat(forwarded));
        assert!(!format!("{request:?}").contains("secret"), "{request:?}");
    }
}

/// INT-1
#[test]
fn a_redirect_to_a_login_page_is_an_outage_with_any_status() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut client = Client::connect(&broker, &Connect::v5("publisher"));
    for (code, page_status, media_type) in [
        (301, 200, "text/html"),
        (302, 401, "application/xhtml+xml"),
        (303, 200, "text/html; charset=utf-8"),
        (307, 200, "Text/HTML"),
        (308, 400, "text/html"),
    ] {
        let page = HttpService::start(move |_| (page_status, String::new()));
        page.add_header(&format!("Content-Type: {media_type}"));
        let is_logged_in = Arc::new(AtomicBool::new(false));
        let is_open = Arc::clone(&is_logged_in);
        let gateway = HttpService::start(move |_| {
            (if is_open.load(Ordering::SeqCst) { 200 } else { code }, String::new())
        });
        gateway.add_header(&format!("Location: {}", url_of(&page)));
        let name = code.to_string();
        let path = create(&operator, &draft(&name, &url_of(&gateway), json!({})));
        client.publish(&name, "reading", 1);
        broker.eventually("the message waits", |_| {
            let status = status(&operator, &path);
            status["error"].to_string().contains("login form") && status["lagMessages"] == 1
        });
        is_logged_in.store(true, Ordering::SeqCst);
        broker.eventually("the message is sent", |_| status(&operator, &path)["sent"] == 1);
    }
}

/// The body may contain a secret, but the other origin does not get it.
#[test]
fn see_other_confirms_a_message_only_if_its_result_can_be_read() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut client = Client::connect(&broker, &Connect::v5("publisher"));
    for code in [200, 400, 401, 404] {
        let result = HttpService::start(move |_| (code, String::new()));
        let (name, service) = (code.to_string(), redirecting(303, &url_of(&result)));
        let settings = json!({ "clientConfiguration": { "body": r#"{"key": "secret"}"# } });
        let path = create(&operator, &draft(&name, &url_of(&service), settings));
        client.publish(&name, "reading", 1);
        broker.eventually("the message is sent or waits", |_| {
            let status = status(&operator, &path);
            let waits = status["state"] == "RETRYING" && status["lagMessages"] == 1;
            if code == 200 { status["sent"] == 1 } else { waits }
        });
        let request = &result.requests()[0];
        assert_eq!((request.line.as_str(), request.body.as_str()), ("GET /events HTTP/1.1", ""));
        operator.delete(&path).ok();
    }
}

#[test]
fn a_message_waits_if_its_redirect_is_unsafe() {
    let (page, other) = (accepting(), accepting());
    page.add_header("Content-Type: text/html");
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut client = Client::connect(&broker, &Connect::v5("publisher"));
    for (location, body, reason) in [
        (url_of(&page), "", "login form"),
        ("/again".to_owned(), "", "more than 5"),
        (url_of(&other), r#"{"key": "secret"}"#, "another origin"),
    ] {
        let service = redirecting(302, &location);
        let draft =
            draft(reason, &url_of(&service), json!({ "clientConfiguration": { "body": body } }));
        let checked = operator.post("/api/integration/check", &draft);
        assert!(checked.text.contains(reason), "{}", checked.text);
        checked.refused(400);
        let path = create(&operator, &draft);
        client.publish(reason, "1", 1);
        broker.eventually("the message waits", |_| {
            let status = status(&operator, &path);
            status["error"].to_string().contains(reason) && status["lagMessages"] == 1
        });
        operator.delete(&path).ok();
    }
    assert_eq!(other.connections(), 0);
}

#[test]
fn plain_requests_go_through_the_proxy_unless_they_are_for_this_machine() {
    let (proxy, service) = (accepting(), accepting());
    let proxy_url = format!("http://u:p@127.0.0.1:{}", proxy.port());
    let broker = operator::setup().env("HTTP_PROXY", proxy_url).start();
    let operator = Operator::login(&broker);
    let proxied = format!("http://{PROXIED_HOST}:{}/a?b", service.port());
    for url in [&proxied, &url_of(&service)] {
        operator.post("/api/integration/check", &draft("t", url, json!({}))).ok();
    }
    let (forwarded, direct) = (proxy.requests(), service.requests());
    assert_eq!((forwarded.len(), direct.len()), (1, 1));
    assert_eq!(forwarded[0].line, format!("HEAD {proxied} HTTP/1.1"));
    assert_eq!(forwarded[0].header("proxy-authorization"), Some("Basic dTpw"));
    assert_eq!(direct[0].header("proxy-authorization"), None);
}

/// Opens one tunnel to `port`, and returns the lines of its CONNECT request.
fn serve_tunnel(proxy: &TcpListener, port: u16) -> Vec<String> {
    let (mut client, _) = proxy.accept().unwrap();
    client.set_read_timeout(Some(TIMEOUT)).unwrap();
    let lines = BufReader::new(&client).lines().map(Result::unwrap);
    let head = lines.take_while(|line| !line.is_empty()).collect();
    client.write_all(b"HTTP/1.0 200 Connection established\r\n\r\n").unwrap();
    let server = TcpStream::connect(("127.0.0.1", port)).unwrap();
    let back = (server.try_clone().unwrap(), client.try_clone().unwrap());
    for (mut from, mut to) in [(client, server), back] {
        thread::spawn(move || copy(&mut from, &mut to));
    }
    head
}

#[test]
fn encrypted_requests_go_through_a_tunnel() {
    let authority = Authority::new();
    let service = HttpService::start_tls(&authority, |_| (200, String::new()));
    let (proxy, port) = (TcpListener::bind("127.0.0.1:0").unwrap(), service.port());
    let proxy_url = format!("http://u:p@{}", proxy.local_addr().unwrap());
    let broker = operator::setup().env("https_proxy", proxy_url).start();
    let tunnel = thread::spawn(move || serve_tunnel(&proxy, port));
    let device = authority.device("the broker", 5);
    let settings = json!({ "clientConfiguration": { "credentials": {
        "type": "bearer", "token": "secret", "caCert": authority.pem(),
        "cert": device.pem, "privateKey": device.key.serialize_pem(),
    }}});
    let target = format!("{PROXIED_HOST}:{port}");
    create(&Operator::login(&broker), &draft("t", &format!("https://{target}/a"), settings));
    Client::connect(&broker, &Connect::v5("publisher")).publish("t", "1", 1);
    broker.eventually("the message has arrived", |_| {
        tunnel.is_finished() && posts(&service).len() == 1
    });
    let expected =
        format!("CONNECT {target} HTTP/1.1\nhost: {target}\nproxy-authorization: Basic dTpw");
    assert_eq!(tunnel.join().unwrap().join("\n"), expected);
    assert_eq!(posts(&service)[0].header("proxy-authorization"), None);
}
