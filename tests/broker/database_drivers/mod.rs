//! The connections to login databases. All checks of one kind of database share a server, because
//! its start takes longer than they do.

mod outages;
mod tls;
mod values;

use serde_json::{Value, json};
use sluice_harness::databases::{DatabaseServer, Kind, PASSWORD, USER};
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Broker, Connect};
use sluice_harness::tokens::{PROVIDER, answer};

const REFUSED: u8 = 0x86;
const UNAVAILABLE: u8 = 0x88;
const SECRET: &str = "word-of-a-device";

fn login(user: &str) -> Connect {
    Connect::v5("").user(user).password(SECRET)
}

/// A broker, and a database with the user `pump`.
struct Site {
    broker: Broker,
    operator: Operator,
    database: DatabaseServer,
}

impl Site {
    fn start(kind: Kind) -> Self {
        let database = DatabaseServer::start(kind);
        if kind != Kind::Redis {
            database.run("CREATE TABLE users (name varchar(99), password_hash text)");
        }
        let broker = operator::setup()
            .env("RUST_LOG", "info,sluice_security=debug")
            .allow_log("WARN")
            .start();
        let site = Self { operator: Operator::login(&broker), broker, database };
        site.add_user("pump");
        site
    }

    fn add_user(&self, name: &str) {
        self.database.run(&match self.database.kind() {
            Kind::Postgresql => format!("INSERT INTO users VALUES ($n${name}$n$, '{SECRET}')"),
            Kind::Mariadb => format!("INSERT INTO users VALUES ({name:?}, '{SECRET}')"),
            Kind::Redis => format!("HSET {:?} password_hash {SECRET}", format!("user:{name}")),
        });
    }

    fn url(&self, port: u16) -> String {
        let scheme = match self.database.kind() {
            Kind::Postgresql => "postgres",
            Kind::Mariadb => "mysql",
            Kind::Redis => "redis",
        };
        format!("{scheme}://127.0.0.1:{port}/{}", self.database.database())
    }

    /// Saves a working configuration, with these changes.
    #[track_caller]
    fn configure(&self, changes: &Value) {
        let query = match self.database.kind() {
            Kind::Postgresql | Kind::Mariadb => "SELECT * FROM users WHERE name = ${username}",
            Kind::Redis => "HMGET user:${username} password_hash",
        };
        let mut configuration = json!({
            "url": self.url(self.database.port()), "username": USER, "password": PASSWORD,
            "loginQuery": query, "hash": "plain", "noMatch": "allow", "timeoutMs": 60_000,
        });
        configuration.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        let provider =
            json!({ "type": "DATABASE", "enabled": true, "configuration": configuration });
        self.operator.post(PROVIDER, &provider).ok();
    }

    fn answer(&self, user: &str) -> u8 {
        answer(&self.broker, &login(user))
    }

    /// Checks the answer to a login, and the reason that the operator finds in the log.
    #[track_caller]
    fn expect_failure(&self, reason: &str) {
        let earlier = self.broker.log().len();
        self.broker.eventually(reason, |broker| {
            assert_eq!(self.answer("pump"), UNAVAILABLE, "{reason}");
            broker.log()[earlier..].contains(reason)
        });
        let log = self.broker.log();
        assert!(!log.contains(PASSWORD) && !log.contains(SECRET));
    }

    fn check_all(mut self) {
        values::names_are_never_code(&self);
        values::a_large_result_is_an_error(&self);
        outages::a_wrong_database_password_is_an_outage(&self);
        outages::a_closed_connection_refuses_no_login(&self);
        outages::a_hung_server_is_an_outage(&self);
        outages::the_broker_starts_without_the_database(&mut self);
        outages::restart_under_load(&mut self, 4, 1);
        tls::each_mode_verifies_what_it_promises(&self);
        tls::a_client_certificate_is_sent(&mut self);
    }
}

#[test]
#[ignore = "needs PostgreSQL and PgBouncer: use `tests/run`"]
fn logins_from_postgresql_withstand_odd_values_and_outages() {
    let mut site = Site::start(Kind::Postgresql);
    let pgbouncer = site.database.start_pgbouncer();
    values::postgresql_types(&site, pgbouncer);
    outages::postgresql_ends_an_abandoned_query(&site);
    site.check_all();
}

#[test]
#[ignore = "needs MariaDB: use `tests/run`"]
fn logins_from_mariadb_withstand_odd_values_and_outages() {
    let site = Site::start(Kind::Mariadb);
    values::mariadb_types(&site);
    site.check_all();
}

#[test]
#[ignore = "needs Redis: use `tests/run`"]
fn logins_from_redis_withstand_odd_values_and_outages() {
    let site = Site::start(Kind::Redis);
    values::redis_keys(&site);
    site.check_all();
}

mod long {
    use super::{Kind, Site, outages};

    #[test]
    #[ignore = "slow: use `tests/run broker-long`"]
    fn restarts_of_a_database_under_load_deny_nobody() {
        for kind in Kind::ALL {
            outages::restart_under_load(&mut Site::start(kind), 50, 6);
        }
    }
}
