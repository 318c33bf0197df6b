//! Certificates for listeners, clients and outgoing connections, and their renewal.

use serde_json::json;
use sluice_harness::operator::{self, Operator, PASSWORD};
use sluice_harness::programs::text;
use sluice_harness::support::{Client, Connect};

use super::openssl::{Site, presenting};

#[test]
#[ignore = "needs openssl: use `tests/run`"]
fn devices_log_in_with_the_certificates_of_tutorials() {
    let site = Site::new();
    site.write("ca.ext", "basicConstraints=CA:TRUE");
    site.sign("plain", "device", "ca", "");
    site.sign("marked", "device", "ca", "-extfile ca.ext");
    site.sign("unknown", "unknown", "ca", "");
    site.self_sign("own", "device");
    site.write("trusted", site.read("own.crt") + &site.openssl("x509 -in ca.crt -text -trustout"));
    for name in ["server.crt", "server.key", "trusted"] {
        site.write(name, format!("\u{feff}{}", site.read(name).replace('\n', "\r\n")));
    }
    let start = site.verifying_broker("server", "trusted");
    let broker = start.env("SECURITY_MQTT_SSL_ENABLED", true).start();
    let value = json!({ "certCnPattern": "device", "certCnIsRegex": false });
    let credential = json!({ "name": "a", "credentialsType": "X_509", "credentialsValue": value });
    Operator::login(&broker).post("/api/mqtt/client/credentials", &credential).ok();
    for version in ["-tls1_2", "-tls1_3"] {
        for name in ["plain", "marked", "own", "unknown"] {
            let options = format!("{version} {}", presenting(name));
            assert_eq!(site.connects(&options), name != "unknown", "{options}");
        }
    }
}

#[test]
#[ignore = "needs openssl: use `tests/run`"]
fn a_folder_of_cas_verifies_clients_and_completes_the_chain() {
    let site = Site::new();
    std::fs::create_dir(site.path("cas")).unwrap();
    site.write("ca.ext", "basicConstraints=CA:TRUE");
    site.sign("cas/middle", "middle", "ca", "-extfile ca.ext");
    site.sign("server", "localhost", "cas/middle", "");
    site.sign("device", "device", "cas/middle", "");
    site.openssl("rehash cas");
    site.self_sign("cas/later", "later");
    let start = site.verifying_broker("server", "cas");
    let broker =
        start.env("LISTENER_CERTIFICATES_RELOAD_PERIOD_MS", 50).allow_log("reload").start();
    assert!(site.connects(&presenting("device")));
    assert!(!site.connects(&presenting("cas/later")), "OpenSSL would not trust it yet");
    site.openssl("rehash cas");
    broker.eventually("the new CA is trusted", |_| site.connects(&presenting("cas/later")));
}

#[test]
#[ignore = "needs openssl: use `tests/run`"]
fn bridges_connect_with_the_certificates_of_tutorials() {
    let site = Site::new();
    site.self_sign("own", "127.0.0.1");
    site.sign("bridge", "bridge", "ca", "");
    let by_name = ["server.crt", "server.key"].map(|name| site.path(name).display().to_string());
    let remote = site.verifying_broker("own", "ca.crt");
    let remote = remote.env("LISTENER_SSL_PEM_MORE_CERTS", by_name.join(":")).start();
    let mut subscriber = Client::connect(&remote, &Connect::v5("subscriber"));
    subscriber.subscribe("+", 1);
    let local = operator::setup().start();
    let operator = Operator::login(&local);
    let bridge = |host: &str, trusted: &str| {
        let credentials = json!({
            "type": "cert.PEM", "caCert": site.read(&format!("{trusted}.crt")),
            "cert": site.read("bridge.crt"), "privateKey": site.read("bridge.key"),
        });
        let client = json!({
            "host": host, "port": site.port, "ssl": true, "credentials": credentials,
            "clientId": trusted,
        });
        let configuration = json!({
            "topicFilters": [trusted], "parallelRequests": 1, "clientConfiguration": client,
        });
        json!({ "name": trusted, "type": "MQTT", "configuration": configuration })
    };
    let refused = operator.post("/api/integration/check", &bridge("127.0.0.1", "ca")).body;
    assert!(refused.to_string().contains("is not from a trusted CA"), "{refused}");
    let mut publisher = Client::connect(&local, &Connect::v5("publisher"));
    for (host, trusted) in [("127.0.0.1", "own"), ("localhost", "ca"), ("localhost", "server")] {
        operator.post("/api/integration", &bridge(host, trusted)).ok();
        publisher.publish(trusted, "on", 1);
        assert_eq!(subscriber.recv_and_ack().topic(), trusted);
    }
}

#[test]
#[ignore = "needs openssl: use `tests/run`"]
fn ctl_trusts_a_self_signed_certificate_if_it_is_named() {
    let site = Site::new();
    site.self_sign("own", "127.0.0.1");
    let broker = operator::setup()
        .env("SSL_ENABLED", true)
        .env("SSL_PEM_CERT", site.path("own.crt").display())
        .env("SSL_PEM_KEY", site.path("own.key").display())
        .start();
    let log_in = |trusted: &str| {
        let mut ctl = std::process::Command::new(env!("CARGO_BIN_EXE_sluice"));
        ctl.env_clear().env("HOME", site.path("")).env("SLUICE_PASSWORD", PASSWORD);
        ctl.args(["ctl", "login", "--url", &format!("https://{}", broker.http_address())]);
        ctl.arg("--ca").arg(site.path(trusted)).output().unwrap()
    };
    let (refused, accepted) = (log_in("ca.crt"), log_in("own.crt"));
    assert!(text(&refused).contains("UnknownIssuer"), "{refused:?}");
    assert!(accepted.status.success(), "{accepted:?}");
}

#[test]
#[ignore = "needs openssl: use `tests/run`"]
fn a_certificate_that_clients_would_refuse_does_not_replace_a_good_one() {
    let site = Site::new();
    let start = site.broker("server").env("LISTENER_CERTIFICATES_RELOAD_PERIOD_MS", 86_400_000);
    let broker = start.allow_log("certificate").start();
    let operator = Operator::login(&broker);
    let expect_refusal = |cause: &str| {
        let response = operator.post("/api/certificates/reload", &json!({}));
        assert!(response.body.to_string().contains(cause), "{}", response.body);
        assert!(site.connects(""), "{cause}");
    };
    site.write("server.crt", site.read("server.crt") + &site.read("ca.crt")[..100]);
    expect_refusal("invalid PEM");
    site.sign_for_year("server", 2020);
    expect_refusal("has expired");
    site.sign_for_year("server", 2999);
    expect_refusal("is not valid yet");
    site.sign("server", "localhost", "ca", "-sha1");
    expect_refusal("SHA-1");
    site.sign("server", "renewed", "ca", "");
    operator.post("/api/certificates/reload", &json!({})).ok();
    assert!(site.connects("-verify_hostname renewed"));
}

#[test]
#[ignore = "needs openssl: use `tests/run`"]
fn an_expired_certificate_does_not_prevent_a_start_or_a_reload() {
    let site = Site::new();
    site.sign_for_year("server", 2020);
    let broker = site.broker("server").allow_log("certificate").start();
    let warning = "server.crt: the certificate has expired";
    broker.eventually(warning, |broker| broker.log().contains(warning));
    Operator::login(&broker).post("/api/certificates/reload", &json!({})).ok();
}
