//! Logins with the tables, queries and hashes of other brokers. All checks of one kind of database
//! share a server, because its start takes longer than they do.

mod configuration;
mod django;
mod emqx;
mod fast_logins;
mod go_auth;
mod hashes;
mod spellings;
mod tenants;
mod vernemq;

use serde_json::{Value, json};
use sluice_harness::databases::{DatabaseServer, Kind, PASSWORD, USER};
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Broker, Client, Connect};
use sluice_harness::tokens::{PROVIDER, answer};

const REFUSED: u8 = 0x86;
const DENIED: u8 = 0x87;
const UNAVAILABLE: u8 = 0x88;
/// The password of all devices.
const SECRET: &str = "s3cret";
const FAULTY_RULE: &str = "cannot apply a topic rule";

fn login(user: &str, client_id: &str) -> Connect {
    Connect::v5(client_id).user(user).password(SECRET)
}

fn provider(mut configuration: Value, changes: &Value) -> Value {
    configuration.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    json!({ "type": "DATABASE", "enabled": true, "configuration": configuration })
}

/// Sends requests such as `publish 1 a/b`, `retain 1 a/b` and `subscribe 0 a/#`.
#[track_caller]
fn check_access(client: &mut Client, allowed: &[&str], denied: &[&str]) {
    for request in allowed.iter().chain(denied) {
        let words: Vec<&str> = request.split(' ').collect();
        let (qos, topic) = (words[1].parse().unwrap(), words[2]);
        let code = match words[0] {
            "publish" => client.publish(topic, "m", qos),
            "retain" => client.publish_with(topic, "", qos << 1 | 1, &[]),
            _ => client.subscribe(topic, qos),
        };
        let is_expected = if allowed.contains(request) { code < 0x80 } else { code == DENIED };
        assert!(is_expected, "{request}: {code:#x}");
    }
}

struct Site {
    broker: Broker,
    operator: Operator,
    database: DatabaseServer,
}

impl Site {
    fn start(kind: Kind) -> Self {
        let broker = operator::setup().allow_log(FAULTY_RULE).allow_log("the Will topic").start();
        Self { operator: Operator::login(&broker), broker, database: DatabaseServer::start(kind) }
    }

    fn url(&self) -> String {
        let scheme = match self.database.kind() {
            Kind::Postgresql => "postgres",
            Kind::Mariadb => "mysql",
            Kind::Redis => "redis",
        };
        format!("{scheme}://127.0.0.1:{}/{}", self.database.port(), self.database.database())
    }

    /// Saves a configuration with the fields of all `parts`.
    #[track_caller]
    fn configure(&self, parts: &[&Value]) {
        let server = json!({ "url": self.url(), "username": USER, "password": PASSWORD, "timeoutMs": 60_000 });
        let fields = parts.iter().flat_map(|part| part.as_object().unwrap().clone()).collect();
        self.operator.post(PROVIDER, &provider(server, &fields)).ok();
    }

    #[track_caller]
    fn connect(&self, user: &str, client_id: &str) -> Client {
        Client::connect(&self.broker, &login(user, client_id))
    }

    #[track_caller]
    fn check_access(&self, user: &str, client_id: &str, allowed: &[&str], denied: &[&str]) {
        check_access(&mut self.connect(user, client_id), allowed, denied);
    }

    /// Each user has its own client ID, because the previous user's session may still exist.
    fn answer(&self, user: &str, password: &str) -> u8 {
        answer(&self.broker, &login(user, &format!("of-{user}")).password(password))
    }

    /// The wrong password comes second, when Sluice has seen the right one.
    #[track_caller]
    fn check_password(&self, user: &str) {
        let answers = [SECRET, "s3cre"].map(|password| self.answer(user, password));
        assert_eq!(answers, [0, REFUSED], "{user}");
    }

    fn check_sql(&self) {
        emqx::create_tables(self);
        emqx::each_hash_works(self);
        emqx::an_unusable_hash_denies(self);
        emqx::placeholders_are_bound(self);
        emqx::rules_apply_in_order(self);
        emqx::faulty_rules_never_widen_access(self);
        emqx::fixed_rules_surround_the_rows(self);
        emqx::version_4_works(self);
        go_auth::with_sql(self);
        django::with_sql(self);
        vernemq::with_sql(self);
        spellings::only_the_exact_name_logs_in(self);
    }
}

#[test]
#[ignore = "needs PostgreSQL: use `tests/run`"]
fn existing_tables_in_postgresql_work_unchanged() {
    let site = Site::start(Kind::Postgresql);
    site.check_sql();
    emqx::rules_beyond_the_limit_allow_nothing(&site);
}

#[test]
#[ignore = "needs MariaDB: use `tests/run`"]
fn existing_tables_in_mysql_work_unchanged() {
    let site = Site::start(Kind::Mariadb);
    site.check_sql();
    fast_logins::spellings_of_a_name_share_a_keyed_hash(&site);
    emqx::denials_and_blocks_cover_spellings_of_a_name(&site);
    tenants::rows_name_the_tenant(site);
}

#[test]
#[ignore = "needs Redis: use `tests/run`"]
fn existing_keys_in_redis_work_unchanged() {
    let mut site = Site::start(Kind::Redis);
    emqx::with_redis(&site);
    go_auth::with_redis(&site);
    django::with_redis(&site);
    vernemq::with_redis(&site);
    configuration::secrets_stay_with_their_server(&site);
    configuration::mistakes_are_refused(&site);
    configuration::the_settings_work(&site);
    fast_logins::each_refusal_costs_one_hash(&site);
    fast_logins::the_cache_keeps_only_rules(&site);
    fast_logins::survive_a_crash_and_follow_the_row(&mut site);
}
