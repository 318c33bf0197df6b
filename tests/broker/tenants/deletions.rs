//! Deleting a credential or a tenant never gives its device more than it had.

use serde_json::{Value, json};
use sluice_harness::certificate_authority::Authority;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Broker, Client, Connect, Level, Packet, Start, free_port};
use sluice_harness::tokens::answer;

use super::membership::with_certificates;
use crate::access_mistakes::CREDENTIALS;

/// What the device sends, and what its credential contains.
#[derive(Clone, Copy, Debug)]
enum Login {
    ClientId,
    Username,
    Both,
    /// The user name has the tenant as its prefix.
    Prefix,
}

/// The owner of the credential, and what is deleted.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Deleted {
    OwnCredential,
    TenantCredential,
    Tenant,
}

fn own_rules() -> Value {
    json!({ "rules": [{ "action": "allow", "filter": "own" }] })
}

fn delete_tenant(broker: &Broker, operator: &Operator, name: &str) {
    let path = format!("/api/tenants/{name}");
    assert_eq!(operator.delete(&path).status, 202);
    broker.eventually("the tenant is gone", |_| operator.get(&path).status == 404);
}

/// Creates a device, which works, and deletes its credential. With `has_overlap`, an older
/// credential without rules matches the device too.
fn deleted_device(broker: &Broker, login: Login, deleted: Deleted, has_overlap: bool) -> Connect {
    let operator = Operator::login(broker);
    let name = &format!("{login:?}-{deleted:?}-{has_overlap}");
    let (mut value, mut connect) = (json!({ "authRules": own_rules() }), Connect::v5(name));
    if matches!(login, Login::ClientId | Login::Both) {
        value["clientId"] = name.as_str().into();
    }
    if !matches!(login, Login::ClientId) {
        value["userName"] = name.as_str().into();
        let prefix =
            if matches!(login, Login::Prefix) { format!("{name}:") } else { String::new() };
        connect = connect.user(format!("{prefix}{name}"));
    }
    if has_overlap {
        operator.credential(&format!("ID {name}"), &json!({ "clientId": name }));
    }
    let id = if deleted == Deleted::OwnCredential {
        operator.credential(name, &value)
    } else {
        operator.tenant(name);
        operator.tenant_credential(name, name, &value)
    };
    let mut device = Client::connect(broker, &connect);
    assert_eq!(["own", "#"].map(|filter| device.subscribe(filter, 0)), [0, 0x87], "{name}");
    device.disconnect();
    match deleted {
        Deleted::Tenant => delete_tenant(broker, &operator, name),
        _ => drop(operator.delete(&format!("{CREDENTIALS}/{id}")).ok()),
    }
    connect
}

/// Tenants come first, so that the first devices return to a broker without any.
fn check_all_logins(start: Start, deletions: &[Deleted]) {
    let mut broker = start.allow_log("anonymous access").start();
    let operator = Operator::login(&broker);
    operator.credential("guests", &json!({ "userName": "guests", "password": "pw" }));
    let is_refused =
        |broker: &Broker, device: &Connect| matches!(answer(broker, device), 0x86 | 0x87);
    let mut devices = Vec::new();
    for &deleted in deletions {
        for login in [Login::ClientId, Login::Username, Login::Both, Login::Prefix] {
            for has_overlap in [false, true] {
                if matches!((login, deleted), (Login::Prefix, Deleted::OwnCredential))
                    || (has_overlap && matches!(login, Login::ClientId))
                    // The credential for the client ID reserves it, so the device never works.
                    || (has_overlap && matches!((login, deleted), (Login::Username, Deleted::OwnCredential)))
                {
                    continue;
                }
                let device = deleted_device(&broker, login, deleted, has_overlap);
                assert!(is_refused(&broker, &device), "{login:?} {deleted:?} {has_overlap}");
                devices.push(device);
            }
        }
    }
    broker.restart();
    assert!(devices.iter().all(|device| is_refused(&broker, device)));
    assert_eq!(answer(&broker, &Connect::v5("stranger")), 0);
}

#[test]
fn no_device_gains_access_without_a_provider() {
    check_all_logins(operator::setup(), &[Deleted::Tenant, Deleted::TenantCredential]);
}

#[test]
fn no_device_gains_access_where_strangers_are_admitted() {
    let start = operator::setup_basic()
        .env("SECURITY_ALLOW_ANONYMOUS", true)
        .env("LISTENER_TCP_UNVERIFIED_USER_CREDENTIAL", "guests");
    check_all_logins(start, &[Deleted::Tenant, Deleted::TenantCredential, Deleted::OwnCredential]);
}

#[test]
fn an_unknown_user_is_not_anonymous_beside_a_tenant() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let login = |name: &str| answer(&broker, &Connect::v5(name).user(name));
    let check = |name| {
        let query =
            json!({ "clientId": "c", "username": name, "operation": "PUBLISH", "topic": "t" });
        operator.post("/api/access-check", &query).ok()["allowed"] == true
    };
    assert!(login("pmup") == 0 && check("pmup"));
    operator.tenant("acme");
    operator.credential("backend", &json!({ "userName": "backend" }));
    assert_eq!(["pmup", "backend"].map(login), [0x86, 0]);
    assert_eq!(["pmup", "backend"].map(check), [false, true]);
}

#[test]
fn a_later_credential_or_one_with_the_same_rules_admits_the_device_again() {
    let broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    let device = deleted_device(&broker, Login::Both, Deleted::OwnCredential, true);
    assert_eq!(answer(&broker, &device), 0x86);
    let name = String::from_utf8_lossy(device.id());
    operator.credential("later", &json!({ "userName": name }));
    assert_eq!(answer(&broker, &device), 0x87, "the older credential reserves the client ID");
    let older = operator.get(&format!("{CREDENTIALS}?name=ID%20{name}")).ok();
    operator.delete(&format!("{CREDENTIALS}/{}", older["id"].as_str().unwrap())).ok();
    assert_eq!(answer(&broker, &device), 0);

    operator.credential("fleet", &json!({ "userName": "fleet", "authRules": own_rules() }));
    let value = json!({ "userName": "fleet", "clientId": "one", "authRules": own_rules() });
    operator.delete(&format!("{CREDENTIALS}/{}", operator.credential("one", &value))).ok();
    assert_eq!(answer(&broker, &Connect::v5("one").user("fleet")), 0);
}

#[test]
fn a_certificate_does_not_fall_back_to_a_wider_credential() {
    let (ca, port) = (Authority::new(), free_port());
    let broker = with_certificates(&ca, port, "mqtt.test")
        .env("LISTENER_SSL_CLIENT_AUTH", "required")
        .start();
    let operator = Operator::login(&broker);
    operator.tenant("acme");
    let create = |cn: &str, mut body: Value, mut value: Value| {
        value["certCnPattern"] = cn.into();
        value["certCnIsRegex"] = cn.contains('*').into();
        (body["name"], body["credentialsType"]) = (cn.into(), "X_509".into());
        body["credentialsValue"] = value;
        format!("{CREDENTIALS}/{}", operator.post(CREDENTIALS, &body).ok()["id"].as_str().unwrap())
    };
    let narrow = || json!({ "authRulesMapping": { "-": own_rules() } });
    create(".*", json!({}), json!({}));
    create("valve-9.*", json!({}), json!({}));
    create("pump-.*", json!({ "tenant": "acme" }), json!({}));
    let own = ["fan-1", "valve-.*"].map(|cn| create(cn, json!({}), narrow()));
    let is_admitted = |cn: &str| {
        let certificate = ca.issue(cn, "plant", "device");
        let stream = ca.connect_as("mqtt.test", port, Some(&certificate));
        let mut client = Client::over(stream, Level::V5);
        client.send(&Connect::v5(cn).bytes());
        matches!(client.recv(), Packet::Connack { code: 0, .. })
    };
    let names = ["pump-1", "fan-1", "valve-1", "fan-2", "valve-9"];
    assert_eq!(names.map(is_admitted), [true; 5]);
    delete_tenant(&broker, &operator, "acme");
    for path in own {
        operator.delete(&path).ok();
    }
    assert_eq!(names.map(is_admitted), [false, false, false, true, true]);
}
