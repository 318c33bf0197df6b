//! Client authentication by X.509 certificate: common names, chains and revocation lists.

use std::io::{Read, Write};

use serde_json::{Value, json};
use sluice_harness::certificate_authority::{Authority, Certificate};
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Broker, Client, Connect, Level, Start, free_port};

use crate::migration_from_tbmq::import_rows;

/// A broker that authenticates clients by certificate. `broker` must be dropped before `authority`,
/// because it watches the authority's files.
struct TlsBroker {
    broker: Broker,
    authority: Authority,
    operator: Operator,
    port: u16,
}

impl TlsBroker {
    /// `client_auth` is `requested` or `required`. `configure` adds further settings.
    fn start(client_auth: &str, configure: impl FnOnce(Start, &Authority) -> Start) -> TlsBroker {
        let (authority, port) = (Authority::new(), free_port());
        let start = operator::setup()
            .env("SECURITY_MQTT_SSL_ENABLED", true)
            .env("LISTENER_SSL_ENABLED", true)
            .env("LISTENER_SSL_BIND_ADDRESS", "127.0.0.1")
            .env("LISTENER_SSL_BIND_PORT", port)
            .env("LISTENER_SSL_PEM_CERT", authority.path("server.pem").display())
            .env("LISTENER_SSL_PEM_KEY", authority.path("server_key.pem").display())
            .env("LISTENER_SSL_PEM_CA", authority.path("ca.pem").display())
            .env("LISTENER_SSL_CLIENT_AUTH", client_auth)
            .env("LISTENER_CERTIFICATES_RELOAD_PERIOD_MS", 50);
        let broker = configure(start, &authority).start();
        let operator = Operator::login(&broker);
        TlsBroker { broker, authority, operator, port }
    }

    fn credential(&self, name: &str, value: &Value) -> String {
        let body = json!({ "name": name, "credentialsType": "X_509", "credentialsValue": value });
        let saved = self.operator.post("/api/mqtt/client/credentials", &body).ok();
        saved["id"].as_str().unwrap().to_owned()
    }

    /// The code of the CONNACK, or `None` if the TLS handshake fails.
    fn connack(&self, certificate: Option<&Certificate>, connect: &Connect) -> Option<u8> {
        let mut stream = self.authority.connect(self.port, certificate)?;
        stream.write_all(&connect.bytes()).ok()?;
        let mut connack = [0; 4];
        stream.read_exact(&mut connack).ok()?;
        assert_eq!(connack[0], 0x20, "CONNACK");
        Some(connack[3])
    }

    fn connect(&self, certificate: &Certificate, connect: &Connect) -> Client {
        let stream = self.authority.connect(self.port, Some(certificate));
        Client::over(stream.expect("the handshake succeeds"), connect.level).handshake(connect)
    }
}

fn allow(filter: &str) -> Value {
    json!({ "rules": [{ "action": "allow", "filter": filter }] })
}

/// A credential matches a common name exactly, or by a regular expression for the whole name. Its
/// rules apply, and may contain the placeholder `${cn}`. Clients without a matching certificate are
/// rejected.
#[test]
fn clients_authenticate_by_common_name() {
    let tls = TlsBroker::start("requested", |start, _| start);
    tls.credential(
        "pump",
        &json!({ "certCnPattern": "pump-1", "authRulesMapping": { "pump": allow("d/${cn}/#") } }),
    );
    tls.credential(
        "valves",
        &json!({ "certCnPattern": "valve-[0-9]+", "certCnIsRegex": true,
            "authRulesMapping": { "valve-1": allow("one"), "valve": allow("others") } }),
    );
    let device = |cn: &str| tls.authority.device(cn, 7);
    let (pump, valve_1, valve_2) = (device("pump-1"), device("valve-1"), device("valve-2"));
    let mut client = tls.connect(&pump, &Connect::v5("p"));
    assert_eq!(client.publish("d/pump-1/t", "m", 1), 0);
    assert_eq!(client.publish("d/pump-2/t", "m", 1), 0x87);
    for (certificate, allowed, denied) in [(&valve_1, "one", "others"), (&valve_2, "others", "one")]
    {
        let mut client = tls.connect(certificate, &Connect::v5("v"));
        assert_eq!(client.publish(allowed, "m", 1), 0);
        assert_eq!(client.publish(denied, "m", 1), 0x87);
        // Another device cannot take over the session.
        let other_certificate = if allowed == "one" { &valve_2 } else { &valve_1 };
        assert_eq!(tls.connack(Some(other_certificate), &Connect::v5("v")), Some(0x87));
        client.disconnect();
    }
    let connect = Connect::v5("x");
    for cn in ["pump-11", "pump", "Pump-1", "valve-1x", "xvalve-1", "valve-"] {
        assert_eq!(tls.connack(Some(&device(cn)), &connect), Some(0x87), "{cn}");
    }
    assert_eq!(tls.connack(None, &connect), Some(0x87));
    let with_credentials = Connect::v5("pump-1").user("pump-1").password("pump-1");
    assert_eq!(tls.connack(None, &with_credentials), Some(0x86), "a user name is not enough");
    let session = tls.operator.get("/api/client-session?clientId=p").ok();
    assert_eq!(session["authProvider"], "X_509", "{session}");
}

/// SEC-10: a certificate with a new key and the same common name resumes the session. Another
/// common name is refused, although it matches the same credential.
#[test]
fn a_renewed_certificate_keeps_its_session() {
    let tls = TlsBroker::start("required", |start, _| start);
    tls.credential("all", &json!({ "certCnPattern": ".*", "certCnIsRegex": true }));
    let connect = Connect::v5("c").persistent();
    let mut owner = tls.connect(&tls.authority.device("owner", 7), &connect);
    owner.subscribe("t", 1);
    owner.disconnect();
    let other = tls.authority.device("other", 8);
    assert_eq!(tls.connect(&other, &Connect::v5("other")).publish("t", "queued", 1), 0);
    assert_eq!(tls.connack(Some(&other), &connect), Some(0x87));
    assert_eq!(tls.connack(Some(&other), &Connect::v5("c")), Some(0x87), "with Clean Start");
    let mut renewed = tls.connect(&tls.authority.device("owner", 9), &connect);
    assert!(renewed.session_present);
    assert_eq!(renewed.recv_and_ack().payload(), "queued");
}

/// Only certificates in the verified chain from the client's certificate to the root are matched
/// against credentials. A client cannot authenticate as another device by sending that device's
/// certificate after its own. See issue 237 of the TBMQ broker.
#[test]
fn only_names_in_the_verified_chain_are_accepted() {
    let tls = TlsBroker::start("required", |start, _| start);
    tls.credential("victim", &json!({ "certCnPattern": "victim" }));
    tls.credential("factory", &json!({ "certCnPattern": "factory" }));
    let victim = tls.authority.device("victim", 7);
    let attacker = tls.authority.device("attacker", 8);
    let connect = Connect::v5("c");
    assert_eq!(tls.connack(Some(&attacker.with_chain(&victim.pem)), &connect), Some(0x87));
    let other = Authority::new();
    let forged = other.device("victim", 7);
    assert_eq!(tls.connack(Some(&forged), &connect), None, "signed by another authority");
    let forged = other.intermediate("factory");
    assert_eq!(tls.connack(Some(&attacker.with_chain(&forged.pem())), &connect), Some(0x87));
    // The credential of an intermediate authority applies to all devices that it has signed.
    let factory = tls.authority.intermediate("factory");
    let device = factory.device("device", 9);
    assert_eq!(tls.connack(Some(&device), &connect), Some(0));
    assert_eq!(tls.connack(Some(&attacker.with_chain(&factory.pem())), &connect), Some(0x87));
    assert_eq!(tls.connack(Some(&device.with_chain(&victim.pem)), &connect), Some(0));
    tls.credential("device", &json!({ "certCnPattern": "device" }));
    tls.connect(&device, &connect).disconnect();
}

/// A changed revocation list applies without a reload.
#[test]
fn revoked_certificates_are_rejected() {
    let tls = TlsBroker::start("required", |start, authority| {
        let list = authority.write("crl.pem", &authority.revocations(&[]));
        start.env("LISTENER_SSL_PEM_CRL", list.display())
    });
    let id = tls.credential("all", &json!({ "certCnPattern": ".*", "certCnIsRegex": true }));
    let (lost, kept) = (tls.authority.device("lost", 7), tls.authority.device("kept", 8));
    let mut before = tls.connect(&lost, &Connect::v5("lost"));
    tls.authority.write("crl.pem", &tls.authority.revocations(&[&lost]));
    tls.broker.eventually("the certificate is revoked", |_| {
        tls.connack(Some(&lost), &Connect::v5("again")).is_none()
    });
    before.expect_disconnect(&[0x87]);
    let mut other = tls.connect(&kept, &Connect::v5("kept"));
    tls.broker.eventually("the failure is counted", |broker| {
        broker.metric("listenerHandshakeFailures_total").unwrap() >= 1.0
    });
    tls.operator.delete(&format!("/api/mqtt/client/credentials/{id}")).ok();
    other.expect_disconnect(&[0x87]);
    assert_eq!(tls.connack(Some(&kept), &Connect::new(Level::V311, "c")), Some(5));
}

/// The credential matches the intermediate authority, but `${cn}` in its rules stands for the
/// common name of the device. So devices that share this credential do not share their topics.
#[test]
fn rules_use_the_common_name_of_the_client() {
    let tls = TlsBroker::start("required", |start, _| start);
    let mapping = json!({ "pump": allow("d/${cn}") });
    tls.credential("factory", &json!({ "certCnPattern": "factory", "authRulesMapping": mapping }));
    let pump = tls.authority.intermediate("factory").device("pump-1", 7);
    let mut client = tls.connect(&pump, &Connect::v5("p"));
    assert_eq!(client.publish("d/pump-1", "m", 1), 0);
    assert_eq!(client.publish("d/factory", "m", 1), 0x87);
}

/// Credentials that are imported from the TBMQ broker keep its semantics: a pattern can match any
/// part of the common name, and the rules of all matching patterns are combined.
#[test]
fn credentials_imported_from_tbmq_keep_their_permissions() {
    let mut tls = TlsBroker::start("required", |start, _| start);
    let allow = |topic| json!({ "pubAuthRulePatterns": [topic], "subAuthRulePatterns": null });
    let value = json!({ "certCnPattern": "^dev-", "certCnIsRegex": true,
        "authRulesMapping": { ".*": allow("all"), ".*pump.*": allow("pumps") } });
    import_rows(&mut tls.broker, &[("devices", "X_509", value)], json!({}));
    for (cn, code) in [("dev-pump-1", 0), ("dev-fan-1", 0x87)] {
        let mut client = tls.connect(&tls.authority.device(cn, 7), &Connect::v5(cn));
        assert_eq!(client.publish("all", "m", 1), 0);
        assert_eq!(client.publish("pumps", "m", 1), code);
        assert_eq!(client.subscribe("all", 1), 0x87);
    }
    let unknown = tls.authority.device("no-dev-pump", 7);
    assert_eq!(tls.connack(Some(&unknown), &Connect::v5("x")), Some(0x87));
}

/// Clients without a common name cannot be told apart, so they could take over each other's
/// sessions.
#[test]
fn a_certificate_without_a_common_name_is_refused() {
    let tls = TlsBroker::start("required", |start, _| start);
    tls.credential("factory", &json!({ "certCnPattern": "factory" }));
    let factory = tls.authority.intermediate("factory");
    assert_eq!(tls.connack(Some(&factory.device("named", 7)), &Connect::v5("a")), Some(0));
    assert_eq!(tls.connack(Some(&factory.device("", 8)), &Connect::v5("b")), Some(0x87));
}
