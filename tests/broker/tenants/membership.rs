//! How clients become members of a tenant.

use std::assert_matches;
use std::sync::atomic::{AtomicU32, Ordering};

use serde_json::{Value, json};
use sluice_harness::certificate_authority::Authority;
use sluice_harness::http_service::HttpService;
use sluice_harness::operator::{self, Operator, Response};
use sluice_harness::programs::text;
use sluice_harness::support::{Broker, Client, Connect, Level, Packet, Start, free_port, prop};

use crate::access_mistakes::{token, with_tokens};
use crate::authentication::{METHOD, auth, challenge, refused, scram_final};
use crate::ctl_command::Ctl;

const CREDENTIALS: &str = "/api/mqtt/client/credentials";
const OUTSIDE: Outcome = Ok("");
const ACME: Outcome = Ok("acme");
const BOLT: Outcome = Ok("bolt");
const WRONG: Outcome = Err(0x86);
const DENIED: Outcome = Err(0x87);
const BANNED: Outcome = Err(0x8A);

/// The tenant of a client, or the reason code of its refusal.
type Outcome = Result<&'static str, u8>;

struct Site {
    broker: Broker,
    operator: Operator,
}

fn anonymous() -> Connect {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    Connect::v5(format!("c{}", NEXT.fetch_add(1, Ordering::Relaxed)))
}

fn user(name: &str, password: &str) -> Value {
    json!({ "userName": name, "password": password })
}

fn save(by: &Operator, tenant: &str, kind: &str, name: &str, value: &Value) -> Response {
    let mut body = json!({ "name": name, "credentialsType": kind, "credentialsValue": value });
    if !tenant.is_empty() {
        body["tenant"] = tenant.into();
    }
    by.post(CREDENTIALS, &body)
}

impl Site {
    fn start(start: Start) -> Self {
        let broker = start.start();
        let operator = Operator::login(&broker);
        operator.tenant("acme");
        operator.tenant("bolt");
        Self { broker, operator }
    }

    fn restart_with(&mut self, setting: &str, value: &str) {
        self.broker.change_setting(setting, value);
        self.broker.restart();
        self.operator = Operator::login(&self.broker);
    }

    fn administrator(&self, tenant: &str) -> Operator {
        let ctl = Ctl::new(&self.broker);
        ctl.log_in();
        let key =
            ctl.run(&["api-keys", "create", "k", "--role", "administrator", "--tenant", tenant]);
        Operator { address: self.operator.address, token: Some(key.trim().into()) }
    }

    /// Reads CONNACK.
    fn outcome(&self, client: &mut Client, connect: &Connect) -> Outcome {
        match client.recv() {
            Packet::Connack { code: 0, .. } => {}
            Packet::Connack { code, .. } => return Err(code),
            other => panic!("expected CONNACK, got {other:?}"),
        }
        let id = String::from_utf8_lossy(connect.id());
        let has_it = |(prefix, _): &(&str, Outcome)| {
            self.operator.get(&format!("/api/client-session?clientId={prefix}{id}")).status == 200
        };
        let mut found = None;
        self.broker.eventually("the session exists", |_| {
            found = [("", OUTSIDE), ("$tenant/acme/", ACME), ("$tenant/bolt/", BOLT)]
                .into_iter()
                .find(has_it);
            found.is_some()
        });
        found.unwrap().1
    }

    fn connect_over(&self, mut client: Client, connect: &Connect) -> Outcome {
        client.send(&connect.bytes());
        self.outcome(&mut client, connect)
    }

    fn connect(&self, connect: &Connect) -> Outcome {
        self.connect_over(Client::open(&self.broker, Level::V5), connect)
    }

    fn login(&self, name: &str, password: &str) -> Outcome {
        self.connect(&anonymous().user(name).password(password))
    }

    fn scram(&self, name: &str, password: &str) -> (Outcome, Client) {
        let bare = format!("n={name},r=nonce");
        let connect =
            anonymous().with(prop::text(0x15, METHOD)).with(prop::text(0x16, format!("n,,{bare}")));
        let mut client = Client::open(&self.broker, Level::V5);
        client.send(&connect.bytes());
        answer_challenge(&mut client, &bare, password);
        (self.outcome(&mut client, &connect), client)
    }
}

fn answer_challenge(client: &mut Client, bare: &str, password: &str) {
    let (last, _) = scram_final(bare, &challenge(client), password);
    client.send(&auth(0x18, METHOD, &last));
}

#[test]
fn a_credential_from_any_source_is_enough_with_the_default_settings() {
    let folder = tempfile::TempDir::new().unwrap();
    let [file, csv] = ["users.yml", "users.csv"].map(|name| folder.path().join(name));
    let entry = |it| format!("- {{ tenant: {it}, userName: filed, password: p }}\n");
    std::fs::write(
        &file,
        format!("credentials:\n{}", ["acme", "bolt", "none"].map(entry).concat()),
    )
    .unwrap();
    let start = operator::setup().allow_log("only for clients that name its tenant");
    let start = start.allow_log("does not exist");
    let site = Site::start(start.env("SECURITY_CREDENTIALS_FILE", file.display()));
    assert_eq!(["filed", "bolt:filed"].map(|it| site.login(it, "p")), [ACME, BOLT]);

    let ctl = Ctl::new(&site.broker);
    ctl.log_in();
    let run = |line: &str| ctl.run(&Vec::from_iter(line.split(' ')));
    let import = ["credentials", "import", csv.to_str().unwrap()];
    std::fs::write(&csv, "tenant,username,password\nacme,row,a\n,row,b\n").unwrap();
    assert!(!ctl.run_with(&import, "").status.success());
    std::fs::write(&csv, "tenant,username,password\nacme,row,a\nbolt,row,b\n").unwrap();
    assert!(!ctl.run_with(&[&import[..], &["--tenant", "acme"]].concat(), "").status.success());
    assert!(text(&ctl.run_with(&import, "")).contains("1 of these credentials need"));
    assert_eq!(["a", "b"].map(|it| site.login("row", it)), [ACME, WRONG]);
    run("credentials delete row --tenant acme");
    assert_eq!([site.login("acme:row", "a"), site.login("bolt:row", "b")], [DENIED, BOLT]);

    run("credentials create pump --tenant acme --username pump --password p");
    assert!(!run("credentials list --tenant bolt").contains("pump"));
    assert_eq!([site.login("pump", "p"), site.connect(&anonymous())], [ACME, OUTSIDE]);
    let twin = "credentials create pump --tenant bolt --username pump --password p";
    assert!(text(&ctl.run_with(&Vec::from_iter(twin.split(' ')), "")).contains("as bolt:pump"));
    refused(&site.broker, &Connect::v5("typo").user("pump").password("q"), 0x86);
    site.operator.get("/api/unauthorized/client?clientId=$tenant/acme/typo").ok();
    site.operator.post("/api/tenants/acme/suspend", &json!({})).ok();
    assert_eq!(site.login("pump", "p"), DENIED);
}

#[test]
fn a_tenant_cannot_capture_or_lock_out_other_clients() {
    let start = with_tokens(operator::setup_basic()).env("SECURITY_ALLOW_ANONYMOUS", true);
    let site = Site::start(
        start.env("LISTENER_TCP_ANONYMOUS_CREDENTIAL", "guests").allow_log("anonymous access"),
    );
    let (operator, bolt) = (&site.operator, site.administrator("bolt"));
    let oldest = bolt.credential("guests", &user("spare", "s"));
    assert_eq!(site.connect(&anonymous()), DENIED);
    operator.credential("guests", &user("backend", "o"));
    let pump = operator.tenant_credential("acme", "pump", &user("pump", "a"));

    bolt.credential("by ID", &json!({ "clientId": "open" }));
    assert_eq!(site.connect(&Connect::v5("open")), OUTSIDE);
    let trusted = operator.tenant_credential("bolt", "door", &json!({ "clientId": "door" }));
    assert_eq!(site.connect(&Connect::v5("door")), BOLT);
    bolt.change_credential(&trusted, "door", &json!({ "clientId": "gate" }));
    assert_eq!(site.connect(&Connect::v5("gate")), OUTSIDE);
    bolt.credential("backend", &user("backend", "b"));
    assert_eq!(["o", "b"].map(|it| site.login("backend", it)), [OUTSIDE, WRONG]);
    assert_eq!(["spare", "bolt:spare"].map(|it| site.login(it, "s")), [WRONG, BOLT]);
    assert_eq!(site.login("spare", &token(&json!({}))), OUTSIDE);
    refused(&site.broker, &Connect::v5("private").user("spare").password("x"), 0x86);
    operator.get("/api/unauthorized/client?clientId=$tenant/bolt/private").refused(404);
    bolt.change_credential(&oldest, "pump", &user("pump", "a"));
    assert_eq!(site.login("pump", "a"), ACME);
    bolt.change_credential(&oldest, "pump", &user("pump", "b"));

    for name in ["backend", "$tenant/acme/pump"] {
        operator.post("/api/blockedClient", &json!({ "type": "USERNAME", "value": name })).ok();
    }
    assert_eq!(["backend", "bolt:backend"].map(|it| site.login(it, "b")), [BANNED, BOLT]);
    assert_eq!(["pump", "bolt:pump"].map(|it| site.login(it, "b")), [BANNED, BOLT]);
    let query =
        json!({ "clientId": "c", "username": "pump", "operation": "PUBLISH", "topic": "t" });
    assert_eq!(bolt.post("/api/access-check", &query).ok()["allowed"], true);

    let mut change = json!({ "id": pump, "name": "x", "credentialsValue": user("x", "x") });
    bolt.post(CREDENTIALS, &change).refused(404);
    bolt.delete(&format!("{CREDENTIALS}/{pump}")).refused(404);
    change["tenant"] = "bolt".into();
    operator.post(CREDENTIALS, &change).refused(400);
    save(&bolt, "acme", "MQTT_BASIC", "x", &user("x", "x")).refused(403);
}

#[test]
fn a_name_leads_to_one_tenant_whatever_the_password() {
    let start = with_tokens(operator::setup_basic()).env("SECURITY_MQTT_SCRAM_ENABLED", true);
    let mut site = Site::start(start);
    let operator = &site.operator;
    let add = |tenant, name| save(operator, tenant, "MQTT_BASIC", name, &user(name, "p"));
    let [first, second] = ["acme", "bolt"].map(|tenant| add(tenant, "u").ok());
    assert_eq!(site.login("u", &token(&json!({}))), WRONG);
    assert!(first["needsNamedTenant"] == false && second["needsNamedTenant"] == true);
    assert_eq!(["u", "acme:u", "bolt:u"].map(|it| site.login(it, "p")), [ACME, ACME, BOLT]);
    add("", "u").refused(409);
    operator.credential("door", &json!({ "clientId": "door" }));
    assert_eq!(site.connect(&Connect::v5("door").user("u").password("p")), ACME);
    operator.delete(&format!("{CREDENTIALS}/{}", first["id"].as_str().unwrap())).ok();
    assert_eq!(site.login("u", "p"), WRONG);

    add("", "acme:old").ok();
    assert_eq!(site.login("acme:old", "p"), OUTSIDE);
    operator.tenant_credential("acme", "one", &json!({ "userName": "v", "clientId": "one" }));
    add("bolt", "v").ok();
    assert_eq!(site.connect(&Connect::v5("one").user("v").password("p")), DENIED);
    let value = json!({ "userName": "s", "password": "p", "algorithm": "SHA-256" });
    for tenant in ["acme", "bolt"] {
        save(operator, tenant, "SCRAM", "s", &value).ok();
    }
    assert_eq!(["s", "bolt:s"].map(|it| site.scram(it, "p").0), [ACME, BOLT]);

    let body = json!({ "name": "r", "realm": "staff", "credentialsValue": user("r", "p") });
    site.administrator("bolt").post(CREDENTIALS, &body).ok();
    site.restart_with("LISTENER_TCP_REALM", "staff");
    assert_eq!(["r", "bolt:r"].map(|it| site.login(it, "p")), [WRONG; 2]);
}

#[test]
fn an_empty_tenant_does_not_mean_the_whole_broker() {
    let site = Site::start(operator::setup_basic());
    let body = json!({ "tenant": "", "file": "username,password\nu,p" });
    site.operator.post(&format!("{CREDENTIALS}/bulk_import"), &body).refused(400);
    site.operator.get(&format!("{CREDENTIALS}?name=u&tenant=")).refused(400);
}

#[test]
fn only_the_operator_can_create_costly_credentials() {
    let site = Site::start(operator::setup_basic());
    let acme = site.administrator("acme");
    let with_rules = |list: &[&str]| json!({ "userName": "u", "authRules": { "pub": list } });
    let (long, costly) = ("x".repeat(1000), "(a|b)*${clientId}.{9}");
    for list in [&[costly][..], &[".*/${username}/.*"], &[long.as_str(); 5]] {
        save(&acme, "", "MQTT_BASIC", "u", &with_rules(list)).refused(400);
    }
    let id = site.operator.tenant_credential("acme", "u", &with_rules(&[costly]));
    acme.change_credential(&id, "u", &with_rules(&[costly, "a/#", r"v1\.0/[^/]+/${clientId}/.*"]));
    let body =
        json!({ "name": "a", "clientType": "APPLICATION", "credentialsValue": user("a", "a") });
    acme.post(CREDENTIALS, &body).refused(400);
    let file = format!("username,password_hash\nh,$2b$14${}", "a".repeat(53));
    let (path, body) =
        (format!("{CREDENTIALS}/bulk_import"), json!({ "tenant": "acme", "file": file }));
    assert_eq!(acme.post(&path, &body).ok()["errors"], 1);
    assert_eq!(site.operator.post(&path, &body).ok()["created"], 1);
    for number in 0..=16 {
        let value = json!({ "certCnPattern": format!("{number}-.*"), "certCnIsRegex": true });
        let saved = save(&acme, "", "X_509", &number.to_string(), &value);
        assert_eq!(saved.status, if number < 16 { 200 } else { 409 });
    }
}

#[test]
fn a_prefix_selects_credentials_and_a_listener_assigns_the_tenant() {
    let start = with_tokens(operator::setup_basic()).env("SECURITY_MQTT_SCRAM_ENABLED", true);
    let mut site =
        Site::start(start.env("SECURITY_ALLOW_ANONYMOUS", true).allow_log("anonymous access"));
    site.operator.credential("own", &user("own", "p"));
    for tenant in ["acme", "bolt"] {
        site.operator.tenant_credential(tenant, "u", &user("u", "p"));
        let value = json!({ "userName": "s", "password": tenant, "algorithm": "SHA-256" });
        save(&site.operator, tenant, "SCRAM", "s", &value).ok();
    }
    assert_eq!(site.scram("s", "acme").0, ACME);

    site.restart_with("LISTENER_TCP_TENANT_SEPARATOR", ":");
    let names = ["acme:u", "bolt:u", "none:u", "acme:own", "u", ":u"];
    assert_eq!(names.map(|it| site.login(it, "p")), [ACME, BOLT, WRONG, WRONG, DENIED, DENIED]);
    assert_eq!(site.login("acme:jwt", &token(&json!({ "tenant": "acme" }))), DENIED);
    assert_eq!(site.scram("acme:s", "bolt").0, DENIED);
    let (outcome, mut client) = site.scram("bolt:s", "bolt");
    assert_eq!(outcome, BOLT);
    client.send(&auth(0x19, METHOD, "n,,n=bolt:s,r=again"));
    answer_challenge(&mut client, "n=bolt:s,r=again", "bolt");
    assert_matches!(client.recv(), Packet::Auth { code: 0, .. });
    client.send(&auth(0x19, METHOD, "n,,n=acme:s,r=again"));
    client.expect_disconnect(&[0x87]);

    site.restart_with("LISTENER_TCP_TENANT", "bolt");
    assert_eq!(["u", "own", "acme:u"].map(|it| site.login(it, "p")), [BOLT, BOLT, DENIED]);
    assert_eq!(site.connect(&anonymous()), BOLT);
}

#[test]
fn tokens_and_the_http_service_name_a_tenant_only_if_configured() {
    // The password is the answer. A tenant in the request replaces its `?`.
    let service = HttpService::start(|request| {
        let body: Value = serde_json::from_str(&request.body).unwrap();
        (
            200,
            body["password"]
                .as_str()
                .unwrap()
                .replace('?', body["tenant"].as_str().unwrap_or_default()),
        )
    });
    let start = with_tokens(operator::setup())
        .env("SECURITY_MQTT_HTTP_ENABLED", true)
        .env("SECURITY_MQTT_HTTP_CACHE_TTL_MS", 600_000)
        .env("SECURITY_MQTT_HTTP_READ_TIMEOUT_MS", 60_000);
    let mut site = Site::start(
        start.env("SECURITY_MQTT_HTTP_URL", format!("http://127.0.0.1:{}/", service.port())),
    );
    let answer = |tenant: Value| json!({ "result": "success", "tenant": tenant });
    let both = |site: &Site, name, answer: Value| {
        [token(&answer), answer.to_string()].map(|it| site.login(name, &it))
    };
    assert_eq!(both(&site, "u", answer("acme".into())), [OUTSIDE; 2]);

    site.broker.change_setting("SECURITY_MQTT_JWT_TENANT_CLAIM", "tenant");
    site.restart_with("SECURITY_MQTT_HTTP_TENANT_FIELD", "tenant");
    for (tenant, outcome) in [
        (json!("acme"), ACME),
        (json!("none"), DENIED),
        (json!(["acme"]), WRONG),
        (Value::Null, WRONG),
    ] {
        assert_eq!(both(&site, "u", answer(tenant)), [outcome; 2]);
    }

    site.restart_with("LISTENER_TCP_TENANT_SEPARATOR", "/");
    assert_eq!(both(&site, "bolt/u", answer("bolt".into())), [BOLT; 2]);
    assert_eq!(both(&site, "bolt/u", answer("acme".into())), [DENIED; 2]);
    let twin = |name| Connect::v5("twin").user(name).password(answer("?".into()).to_string());
    let mut twins = ["acme/u", "bolt/u"].map(|name| Client::connect(&site.broker, &twin(name)));
    twins.iter_mut().for_each(Client::ping);
}

/// A TLS listener for `host`, on which clients log in with certificates.
pub(crate) fn with_certificates(ca: &Authority, port: u16, host: &str) -> Start {
    let server = ca.issue("server", "host", host);
    operator::setup()
        .env("SECURITY_MQTT_SSL_ENABLED", true)
        .env("LISTENER_SSL_ENABLED", true)
        .env("LISTENER_SSL_BIND_ADDRESS", "127.0.0.1")
        .env("LISTENER_SSL_BIND_PORT", port)
        .env("LISTENER_SSL_PEM_CERT", ca.write("any.pem", &server.pem).display())
        .env("LISTENER_SSL_PEM_KEY", ca.write("any.key", &server.key.serialize_pem()).display())
        .env("LISTENER_SSL_PEM_CA", ca.path("ca.pem").display())
}

#[test]
fn a_certificate_proves_a_tenant_and_a_host_name_only_claims_one() {
    let (ca, port) = (Authority::new(), free_port());
    let start = with_certificates(&ca, port, "*.mqtt.test")
        .env("LISTENER_SSL_CLIENT_AUTH", "requested")
        .env("LISTENER_SSL_ALLOW_ANONYMOUS", true);
    let mut site = Site::start(start.allow_log("anonymous access"));
    let pattern = |text| json!({ "certCnPattern": text, "certCnIsRegex": true });
    save(&site.operator, "", "X_509", "all", &pattern(".*")).ok();
    save(&site.operator, "acme", "X_509", "pumps", &pattern("pump.*")).ok();
    save(&site.administrator("bolt"), "", "X_509", "pumps", &pattern("pump-.*")).ok();
    let (pump, valve, plain) = (
        ca.issue("pump-1", "acme", "device"),
        ca.issue("valve", "acme", "device"),
        ca.device("pump-2", 3),
    );
    let outcomes = |site: &Site, host| {
        [Some(&pump), Some(&valve), Some(&plain), None].map(|own| {
            site.connect_over(Client::over(ca.connect_as(host, port, own), Level::V5), &anonymous())
        })
    };
    assert_eq!(outcomes(&site, "bolt.mqtt.test"), [ACME, OUTSIDE, ACME, OUTSIDE]);
    site.restart_with("LISTENER_SSL_TENANT_DOMAIN", "mqtt.test");
    assert_eq!(outcomes(&site, "Bolt.MQTT.test"), [BOLT, DENIED, BOLT, DENIED]);
    site.restart_with("LISTENER_SSL_TENANT_CERTIFICATE_FIELD", "O");
    assert_eq!(outcomes(&site, "acme.mqtt.test"), [ACME, ACME, DENIED, DENIED]);
    assert_eq!(outcomes(&site, "bolt.mqtt.test"), [DENIED; 4]);
}

#[test]
fn a_client_cannot_steer_its_mount_point_to_others() {
    let start = |point| operator::setup().env("LISTENER_TCP_MOUNT_POINT", point);
    let (_, log) = start("u/$${username}").try_start().err().expect("an error");
    assert!(log.contains("followed by /"), "{log}");
    let site = Site::start(start("$${username}/"));
    assert_eq!(["acme", "ida/x", "+", "$SYS", ""].map(|it| site.login(it, "p")), [DENIED; 5]);
    assert_eq!(site.login("ida", "p"), OUTSIDE);
}
