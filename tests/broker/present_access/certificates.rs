//! Client certificates: deleted credentials, revocation lists, and CAs that come and go.

use serde_json::{Value, json};
use sluice_harness::certificate_authority::{Authority, Certificate};
use sluice_harness::operator::Operator;
use sluice_harness::support::{Client, Connect, Level, Start, Will, free_port};

use super::{allow, delete, reload};
use crate::access_mistakes::CREDENTIALS;
use crate::tenants::membership::with_certificates;

const HOST: &str = "mqtt.test";

pub(super) fn with_tls(ca: &Authority, port: u16) -> Start {
    with_certificates(ca, port, HOST)
        .env("LISTENER_SSL_CLIENT_AUTH", "required")
        .env("LISTENER_SSL_PEM_CRL", ca.write("crl.pem", &ca.revocations(&[])).display())
}

pub(super) fn credential(name: &str, pattern: &str, rules: &Value) -> Value {
    json!({ "name": name, "credentialsType": "X_509", "credentialsValue":
        { "certCnPattern": pattern, "certCnIsRegex": true, "authRulesMapping": { "": rules } } })
}

pub(super) fn open(ca: &Authority, port: u16, certificate: &Certificate) -> Client {
    Client::over(ca.connect_as(HOST, port, Some(certificate)), Level::V5)
}

#[test]
fn deleting_a_credential_that_the_gateways_do_not_use_changes_nothing_for_them() {
    let (ca, port) = (Authority::new(), free_port());
    let broker = with_tls(&ca, port).env("LISTENER_SSL_TENANT_CERTIFICATE_FIELD", "O").start();
    let operator = Operator::login(&broker);
    operator.tenant("acme");
    let mut own = credential("gateways", "gw-[0-9]+", &allow("gateway"));
    own["tenant"] = "acme".into();
    operator.post(CREDENTIALS, &own).ok();
    let lab = operator.post(CREDENTIALS, &credential("lab", "(gw|lab)-[0-9]+", &allow("lab"))).ok();
    let connect = |cn| open(&ca, port, &ca.issue(cn, "acme", "device")).handshake(&Connect::v5(cn));
    let (mut gateway, mut in_lab) = (connect("gw-1"), connect("lab-1"));
    delete(&operator, lab["id"].as_str().unwrap());
    in_lab.expect_disconnect(&[0x87]);
    assert_eq!(gateway.publish("gateway", "m", 1), 0);
    assert_eq!(connect("gw-2").publish("gateway", "m", 1), 0);
}

/// Both CAs have the same name, as after a renewal.
#[test]
fn a_revocation_or_a_removed_ca_ends_connections_and_only_the_first_cancels_wills() {
    let (ca, renewed, port) = (Authority::new(), Authority::new(), free_port());
    ca.write("ca.pem", &(ca.pem() + &renewed.pem()));
    let broker = with_tls(&ca, port).env("LISTENER_SSL_PEM_CRL", "").start();
    let operator = Operator::login(&broker);
    operator.post(CREDENTIALS, &credential("all", ".*", &allow("#"))).ok();
    let connect = |port, id: &str, certificate: &Certificate| {
        open(&ca, port, certificate).handshake(&Connect::v5(id).will(Will::new("gone", id).qos(1)))
    };
    let mut new = connect(port, "new", &renewed.device("new", 7));
    let mut old = connect(port, "old", &ca.device("old", 8));
    new.subscribe("gone", 1);
    ca.write("ca.pem", &renewed.pem());
    reload(&operator);
    old.expect_disconnect(&[0x87]);
    assert_eq!(new.recv_and_ack().payload(), "old");

    let port = free_port();
    ca.write("ca.pem", &ca.pem());
    let mut broker = with_tls(&ca, port).start();
    let operator = Operator::login(&broker);
    operator.post(CREDENTIALS, &credential("all", ".*", &allow("#"))).ok();
    let [stolen, lost, kept] =
        [("stolen", 7), ("lost", 8), ("kept", 9)].map(|(cn, serial)| ca.device(cn, serial));
    let will = Will::new("gone", "lost").delay(3600);
    open(&ca, port, &lost).handshake(&Connect::v5("lost").persistent().will(will)).reset();
    let (mut thief, mut honest) = (connect(port, "stolen", &stolen), connect(port, "kept", &kept));
    ca.write("crl.pem", &ca.revocations(&[&stolen]));
    reload(&operator);
    thief.expect_disconnect(&[0x87]);
    broker.await_dropped("Not authorized", 1);
    honest.ping();
    honest.disconnect();

    ca.write("crl.pem", &ca.revocations(&[&stolen, &lost]));
    broker.restart();
    Operator::login(&broker).delete("/api/client-session/remove?clientId=lost").ok();
    broker.await_dropped("Not authorized", 1);
}
