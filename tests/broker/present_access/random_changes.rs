//! Applies seeded random changes to two brokers. Clients stay connected to one, which also restarts,
//! and log in anew at the other. After each change:
//!
//! * a client that is still connected has exactly the access of a new login
//! * Test access agrees with that login
//! * a deleted credential has changed nothing for the clients that did not use it

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use sluice_harness::certificate_authority::{Authority, Certificate};
use sluice_harness::operator::Operator;
use sluice_harness::services::on_cluster;
use sluice_harness::support::{
    AckKind, Broker, Client, Connect, Level, Packet, Random, TIMEOUT, free_port, wire,
};
use sluice_harness::tokens::{self, NEXT_SECRET, PROVIDER, SECRET};

use super::certificates::{credential, open, with_tls};
use super::{CredentialsFile, allow, reload, warns_of_deleted_password};
use crate::access_mistakes::CREDENTIALS;

const TOPICS: [&str; 3] = ["plant/a", "plant/b", "plant/d1"];
const FILTERS: [&str; 2] = ["read/a", "read/b"];

/// Whether each of [`TOPICS`] and [`FILTERS`] is allowed. `None`: the client is not connected.
type Access = Option<Vec<bool>>;

struct Device {
    id: &'static str,
    user: Option<&'static str>,
    connect: Connect,
    certificate: Option<Certificate>,
    /// It has the password of every credential that fits it, or once did.
    is_testable: bool,
}

fn devices(ca: &Authority) -> Vec<Device> {
    let plain = |id| Device {
        id,
        user: None,
        connect: Connect::v5(id),
        certificate: None,
        is_testable: false,
    };
    let user = |id, name, password, is_testable| {
        let connect = Connect::v5(id).user(name).password(password);
        Device { user: Some(name), connect, is_testable, ..plain(id) }
    };
    let certified = |id, serial| Device { certificate: Some(ca.device(id, serial)), ..plain(id) };
    vec![
        Device { is_testable: true, ..plain("d0") },
        user("d1", "ann", "p", true),
        user("d2", "ann", "p", true),
        user("d3", "bob", "p", false),
        user("d4", "bob", "q", false),
        user("d5", "cy", "p", true),
        user("d6", "acme:cy", "p", true),
        Device { connect: Connect::v5("d7").password("p"), ..plain("d7") },
        Device { connect: tokens::device("d8", SECRET), ..plain("d8") },
        certified("gw-1", 7),
        certified("gw-2", 8),
    ]
}

#[derive(Debug)]
enum Change {
    Save(Value),
    Delete { name: &'static str, tenant: &'static str },
    Request(&'static str, String, Option<Value>),
    File { entries: Vec<Value>, restarts: bool },
    Revoke(bool),
}

/// The name, tenant, user name and client ID of each credential for passwords.
const SLOTS: [(&str, &str, &str, &str); 9] = [
    ("ann", "", "ann", ""),
    ("ann-d1", "", "ann", "d1"),
    ("bob", "", "bob", ""),
    ("bob-d3", "", "bob", "d3"),
    ("bob-d4", "", "bob", "d4"),
    ("d0", "", "", "d0"),
    ("d2", "", "", "d2"),
    ("d7", "", "", "d7"),
    ("cy", "acme", "cy", ""),
];
const PATTERNS: [&str; 3] = ["gw-.*", "gw-[0-9]+", "gw-1"];

fn random_rules(random: &mut Random) -> Value {
    let deny_own = json!({ "rules": [{ "action": "deny", "filter": "plant/${clientId}" },
        { "action": "deny", "filter": "read/${username}" }, { "action": "allow", "filter": "#" }] });
    let only_publish = json!({ "pubAuthRulePatterns": ["plant/b"] });
    random
        .pick(&[allow("+/a"), allow("+/b"), allow("plant/${clientId}"), deny_own, only_publish])
        .clone()
}

fn random_login(random: &mut Random, (name, _, user, id): (&str, &str, &str, &str)) -> Value {
    let passwords: &[&str] = match name {
        "d0" => &[""],
        _ if user == "bob" => &["p", "q", ""],
        _ => &["p", "p", ""],
    };
    let texts = [("userName", user), ("clientId", id), ("password", *random.pick(passwords))];
    let mut value = Value::from_iter(texts.into_iter().filter(|(_, text)| !text.is_empty()));
    if random.below(4) > 0 {
        value["authRules"] = random_rules(random);
    }
    value
}

fn random_change(random: &mut Random) -> Change {
    let post = |path: &str, body| Change::Request("POST", path.into(), Some(body));
    let slot @ (name, tenant, ..) = *random.pick(&SLOTS);
    let pattern = *random.pick(&PATTERNS);
    match random.below(20) {
        0..=5 => {
            let mut value = random_login(random, slot);
            let has_password = value.get("password").is_some();
            value["password"] = value["password"].as_str().unwrap_or_default().into();
            let mut body =
                json!({ "name": name, "hasPassword": has_password, "credentialsValue": value });
            if !tenant.is_empty() {
                body["tenant"] = tenant.into();
            }
            Change::Save(body)
        }
        6 | 7 => Change::Save(credential(pattern, pattern, &random_rules(random))),
        8..=10 => Change::Delete { name, tenant },
        11 => Change::Delete { name: pattern, tenant: "" },
        12 | 13 => {
            let mut enabled = vec!["MQTT_BASIC", "X_509", "JWT"];
            enabled.rotate_left(random.below(3));
            enabled.truncate(*random.pick(&[0, 1, 2, 3, 3, 3]));
            Change::Request("PUT", format!("{PROVIDER}s"), Some(json!({ "enabled": enabled })))
        }
        14 => post(PROVIDER, tokens::jwt_provider(random.pick(&[SECRET, NEXT_SECRET]))),
        15 => match random.below(5) {
            0 => post("/api/blockedClient", json!({ "type": "USERNAME", "value": "ann" })),
            1 => {
                Change::Request("DELETE", "/api/blockedClient?type=USERNAME&value=ann".into(), None)
            }
            2 => post("/api/tenants/acme/suspend", json!({})),
            3 => post("/api/tenants/acme/resume", json!({})),
            _ => Change::Request("DELETE", "/api/deleted-credentials?all=true".into(), None),
        },
        16 => Change::Revoke(random.below(2) == 0),
        _ => {
            let mut entries = Vec::new();
            for slot in [SLOTS[0], SLOTS[3], SLOTS[7]] {
                let mut entry = random_login(random, slot);
                (entry["name"], entry["hasPassword"]) =
                    (slot.0.into(), entry.get("password").is_some().into());
                entries.extend((random.below(2) == 0).then_some(entry));
            }
            Change::File { entries, restarts: random.below(3) == 0 }
        }
    }
}

struct Twin {
    broker: Broker,
    operator: Operator,
    tls_port: u16,
}

impl Twin {
    fn start(ca: &Authority, file: &CredentialsFile, allows_anonymous: bool) -> Self {
        let tls_port = free_port();
        let broker = file
            .add_to(with_tls(ca, tls_port))
            .env("SECURITY_MQTT_BASIC_ENABLED", true)
            .env("SECURITY_ALLOW_ANONYMOUS", if allows_anonymous { "true" } else { "loopback" })
            .allow_log("anonymous access")
            .allow_log("rejecting remote client")
            .allow_log("TLS handshake")
            .start();
        let operator = Operator::login(&broker);
        operator.tenant("acme");
        operator.post(PROVIDER, &tokens::jwt_provider(SECRET)).ok();
        Self { broker, operator, tls_port }
    }

    fn id_of(&self, name: &str, tenant: &str) -> Value {
        let tenant = if tenant.is_empty() { String::new() } else { format!("&tenant={tenant}") };
        let name = name.replace('+', "%2B");
        self.operator.get(&format!("{CREDENTIALS}?name={name}{tenant}")).body["id"].take()
    }

    /// Returns the status of the response.
    fn apply(&mut self, change: &Change, may_restart: bool) -> u16 {
        match change {
            Change::Save(body) => {
                let mut body = body.clone();
                body["id"] = self.id_of(
                    body["name"].as_str().unwrap(),
                    body["tenant"].as_str().unwrap_or_default(),
                );
                self.operator.post(CREDENTIALS, &body).ok();
            }
            Change::Delete { name, tenant } => {
                let id = self.id_of(name, tenant);
                return self
                    .operator
                    .delete(&format!("{CREDENTIALS}/{}", id.as_str().unwrap_or("none")))
                    .status;
            }
            Change::Request(method, path, body) => {
                return self
                    .operator
                    .request(method, path, body.as_ref().map(Value::to_string).as_deref())
                    .status;
            }
            Change::File { restarts: true, .. } if may_restart => {
                self.broker.restart();
                self.operator = Operator::login(&self.broker);
            }
            Change::File { .. } | Change::Revoke(_) => reload(&self.operator),
        }
        200
    }

    fn log_in(&self, ca: &Authority, device: &Device) -> Option<Client> {
        let mut client = match &device.certificate {
            Some(certificate) => open(ca, self.tls_port, certificate),
            None => Client::open(&self.broker, Level::V5),
        };
        client.try_send(&device.connect.bytes());
        matches!(client.recv_or_end(TIMEOUT), Ok(Some(Packet::Connack { code: 0, .. })))
            .then_some(client)
    }

    /// What Test access says.
    fn test(&self, device: &Device) -> Vec<bool> {
        let questions =
            TOPICS.map(|it| ("PUBLISH", it)).into_iter().chain(FILTERS.map(|it| ("SUBSCRIBE", it)));
        let ask = |(operation, topic)| {
            let query = json!({ "clientId": device.id, "username": device.user, "operation": operation, "topic": topic });
            let answer = self.operator.post("/api/access-check", &query).ok();
            answer["allowed"] == true && !warns_of_deleted_password(&answer)
        };
        questions.map(ask).collect()
    }
}

fn probe(client: &mut Client) -> Access {
    let publish = |(id, topic)| wire::publish(Level::V5, wire::QOS_1, topic, id, &[], "m");
    let mut packets: Vec<u8> = (1..).zip(TOPICS).flat_map(publish).collect();
    packets.extend(wire::subscribe(Level::V5, 9, &[], &FILTERS.map(|it| (it.as_bytes(), 0))));
    client.try_send(&packets);
    let (mut published, mut subscribed) = (Vec::new(), Vec::new());
    while published.len() < TOPICS.len() || subscribed.is_empty() {
        match client.recv_or_end(TIMEOUT).ok()?.expect("an answer") {
            Packet::Ack { kind: AckKind::Puback, code, .. } => published.push(code),
            Packet::Suback { codes, .. } => subscribed = codes,
            _ => return None,
        }
    }
    Some([published, subscribed].concat().into_iter().map(|code| code < 0x80).collect())
}

/// What a new login gets, and with which credential.
fn new_login(twin: &Twin, ca: &Authority, device: &Device) -> (Access, Value) {
    let Some(mut client) = twin.log_in(ca, device) else { return (None, Value::Null) };
    let details =
        |id: &str| twin.operator.get(&format!("/api/client-session/details?clientId={id}"));
    let own = Some(details(device.id)).filter(|it| it.status == 200);
    let used =
        own.unwrap_or_else(|| details(&format!("$tenant/acme/{}", device.id))).ok()["credential"]
            .take();
    let access = probe(&mut client);
    assert!(access.is_some(), "{} is disconnected after its login", device.id);
    client.disconnect();
    (access, used)
}

fn run(seed: u64, steps: usize) {
    let (mut random, ca, file) =
        (Random::seeded(seed), Authority::new(), CredentialsFile::new(&[]));
    let [mut kept, mut fresh] = [(); 2].map(|()| Twin::start(&ca, &file, seed % 2 == 1));
    let devices = devices(&ca);
    let mut clients = Vec::from_iter(devices.iter().map(|it| kept.log_in(&ca, it)));
    let mut before = Vec::from_iter(devices.iter().map(|it| new_login(&fresh, &ca, it)));
    for step in 0..steps {
        let change = random_change(&mut random);
        println!("seed {seed}, step {step}: {change:?}");
        match &change {
            Change::File { entries, .. } => file.write(entries),
            Change::Revoke(is_revoked) => {
                let last = devices.iter().rev().flat_map(|it| &it.certificate);
                ca.write(
                    "crl.pem",
                    &ca.revocations(&Vec::from_iter(last.take((*is_revoked).into()))),
                );
            }
            Change::Save(_) | Change::Delete { .. } | Change::Request(..) => {}
        }
        assert_eq!(kept.apply(&change, true), fresh.apply(&change, false));

        for ((device, client), before) in devices.iter().zip(&mut clients).zip(&mut before) {
            let (id, now) = (device.id, new_login(&fresh, &ca, device));
            let deadline = Instant::now() + TIMEOUT;
            let mut access = client.as_mut().and_then(probe);
            while access.is_some() && access != now.0 {
                assert!(Instant::now() < deadline, "{id} has {access:?}, and a new login {now:?}");
                std::thread::sleep(Duration::from_millis(5));
                access = client.as_mut().and_then(probe);
            }
            // A credential also serves a client whose ID it reserves.
            if let Change::Delete { name, .. } = change
                && before.0.is_some()
                && before.1 != name
                && !name.ends_with(id)
            {
                // Without a provider, a user name must still be known, because there are tenants.
                let is_named = |it: &(_, _, &str, _)| it.0 == name && Some(it.2) == device.user;
                let was_admitted_by_it = before.1.is_null() && SLOTS.iter().any(is_named);
                if !(was_admitted_by_it && now.0.is_none()) {
                    assert_eq!((&now, &access), (&*before, &before.0), "{id} did not use it");
                }
            }
            if access.is_none() {
                *client = kept.log_in(&ca, device);
                assert_eq!(client.as_mut().and_then(probe), now.0, "{id} logs in again");
            }
            if device.is_testable {
                let nothing = || vec![false; TOPICS.len() + FILTERS.len()];
                assert_eq!(
                    fresh.test(device),
                    now.0.clone().unwrap_or_else(nothing),
                    "Test access for {id}"
                );
            }
            *before = now;
        }
    }
}

fn steps() -> usize {
    if on_cluster() { 12 } else { 40 }
}

#[test]
fn connected_clients_have_the_access_of_a_new_login() {
    run(2, steps());
}

#[test]
fn so_they_do_where_anonymous_clients_are_allowed() {
    run(1, steps());
}

mod long {
    #[test]
    #[ignore = "slow: use `tests/run broker-long`"]
    fn many_seeds() {
        std::thread::scope(|scope| {
            for first in [3, 7, 11] {
                scope.spawn(move || (first..first + 4).for_each(|seed| super::run(seed, 100)));
            }
        });
    }
}
