//! The files and databases of mosquitto-go-auth.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use ring::pbkdf2::{PBKDF2_HMAC_SHA512, derive};
use sluice_harness::databases::{DatabaseServer, Kind, PASSWORD, USER};
use sluice_harness::support::Connect;

use super::options::read;
use super::{Imported, assert_publishes};

const PLUGIN: &str = "auth_plugin /mosquitto/go-auth.so\n";
const FILES: &str = "auth_opt_files_password_path passwd\nauth_opt_files_acl_path acl\n";
/// `salt` in base64.
const SALT: &str = "c2FsdA==";

/// The hash of `pw`, with the salt `salt`.
fn hash(written_salt: &str) -> String {
    let mut key = [0; 32];
    derive(PBKDF2_HMAC_SHA512, 10.try_into().unwrap(), b"salt", b"pw", &mut key);
    format!("PBKDF2$sha512$10${written_salt}${}", BASE64_STANDARD.encode(key))
}

#[test]
fn a_salt_can_have_any_bytes() {
    let (salt, mut key) = (b"\xff\0\r \xc3", [0; 32]);
    derive(PBKDF2_HMAC_SHA512, 10.try_into().unwrap(), salt, b"pw", &mut key);
    let start = b"torn:PBKDF2$sha512$10$a\n\xfe:$AAAA\nfan:PBKDF2$sha512$10$";
    let end = format!("${}\r\n", BASE64_STANDARD.encode(key));
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, [&start[..], &salt[..], end.as_bytes()].concat()).unwrap();
    let settings = format!(
        "{PLUGIN}auth_opt_backends files\nauth_opt_hasher_salt_encoding utf-8\n\
         auth_opt_files_password_path {}",
        file.path().display()
    );
    let broker = Imported::start(&settings, &[]);
    assert!(broker.report.contains("\"torn\" cannot log in"), "{}", broker.report);
    assert!(broker.log_in("fan", "pw").is_some() && broker.log_in("fan", "wrong").is_none());
}

#[test]
fn the_files_keep_their_meaning() {
    let settings = format!(
        "allow_anonymous true\n{PLUGIN}{FILES}auth_opt_backends files, mongo\n\
         auth_opt_files_hasher pbkdf2\nauth_opt_files_hasher_salt_encoding utf-8"
    );
    let passwords = ["fan", "root", "audit"].map(|name| format!("{name}:{}\n", hash("salt")));
    let acl = "topic write hello/%u\nuser fan\ntopic fan/#\ntopic subscribe news/#\n\
               topic read news/local\ntopic read room/+\nuser gone\ntopic #\nuser root\ntopic #\n\
               user audit\ntopic read #\npattern deny fan/firmware\npattern write id/%c";
    let broker = Imported::start(&settings, &[("passwd", &passwords.concat()), ("acl", acl)]);
    assert!(broker.report.contains("backend mongo: not imported"), "{}", broker.report);
    assert!(broker.connect(&Connect::v5("anonymous")).is_none());
    assert!(broker.log_in("fan", "wrong").is_none() && broker.log_in("gone", "pw").is_none());
    let [mut fan, mut root, mut audit] =
        ["fan", "root", "audit"].map(|name| broker.log_in(name, "pw").unwrap());
    assert_publishes(&mut fan, "fan/a hello/fan id/fan-1", "fan/firmware hello/root news/local $a");
    assert_eq!(["#", "room/#", "news/#"].map(|filter| fan.subscribe(filter, 1)), [0x87, 1, 1]);
    assert_eq!(
        ["#", "x/#", "$SYS/broker/x"].map(|filter| audit.subscribe(filter, 1)),
        [0x87, 1, 1]
    );
    assert_publishes(&mut root, "$aws/a news/world room/a/b news/local", "fan/firmware");
    assert_eq!(fan.recv_and_ack().topic(), "news/local");
}

#[test]
#[cfg_attr(not(feature = "databases"), ignore = "needs the feature databases")]
fn the_users_of_a_database_log_in_beside_those_of_the_files() {
    let database = DatabaseServer::start(Kind::Postgresql);
    database.run(&format!(
        "CREATE TABLE account (name text, hash text, is_admin bool);
         CREATE TABLE access (name text, topic text, rw int);
         INSERT INTO account VALUES ('oven', '{0}', false), ('chef', '{0}', true);
         INSERT INTO access VALUES ('oven', 'heat/%c', 2), ('oven', 'all/door', 2);",
        hash(SALT)
    ));
    let settings = format!(
        "{PLUGIN}{FILES}auth_opt_backends files, postgres\nauth_opt_pg_host 127.0.0.1\n\
         auth_opt_pg_port {}\nauth_opt_pg_dbname {}\nauth_opt_pg_user {USER}\n\
         auth_opt_pg_password {PASSWORD}\nauth_opt_pg_sslrootcert {}\n\
         auth_opt_pg_userquery SELECT hash FROM account WHERE name = $1 LIMIT 1\n\
         auth_opt_pg_superquery SELECT count(*) FROM account WHERE name = $1 AND is_admin\n\
         auth_opt_pg_aclquery SELECT topic FROM access WHERE name = $1 AND (rw = $2 OR rw = 3)\n",
        database.tls_port(),
        database.database(),
        database.ca_file().display()
    );
    let passwords = format!("fan:{}", hash(SALT));
    let acl = "topic write all/#\ntopic deny all/door\ntopic deny all/safe\npattern write to/%u\n\
               user oven\ntopic #";
    let files = [("passwd", &*passwords), ("acl", acl)];
    let broker = Imported::start(&settings, &files);
    assert!(broker.log_in("oven", "wrong").is_none());
    for (user, allowed, denied) in [
        ("oven", "heat/oven-1 all/a all/door to/oven", "heat/x all/safe to/fan"),
        ("chef", "anything all/safe", ""),
        ("fan", "all/a to/fan", "all/door heat/fan-1"),
    ] {
        assert_publishes(&mut broker.log_in(user, "pw").expect(user), allowed, denied);
    }
    let broker = Imported::start(&format!("{settings}auth_opt_pg_register user"), &files);
    for user in ["oven", "chef"] {
        let mut client = broker.log_in(user, "pw").expect(user);
        assert_publishes(&mut client, "all/a", "heat/oven-1 all/door $aws/a");
    }
}

#[test]
#[cfg_attr(not(feature = "databases"), ignore = "needs the feature databases")]
fn redis_keeps_its_default_database_and_its_keys() {
    let redis = DatabaseServer::start(Kind::Redis);
    redis.run(&format!(
        "SELECT 1\nSET tap {}\nSET tap:su true\nSADD tap:wacls flow\nSADD tap:wacls $a",
        hash(SALT)
    ));
    let settings = format!(
        "{PLUGIN}auth_opt_backends redis\nauth_opt_redis_host 127.0.0.1\nauth_opt_redis_port {}\n\
         auth_opt_redis_password {PASSWORD}\nauth_opt_redis_disable_superuser true\n",
        redis.port()
    );
    let broker = Imported::start(&settings, &[]);
    assert_publishes(&mut broker.log_in("tap", "pw").unwrap(), "flow $a", "other");
}

#[test]
fn options_are_translated_or_reported() {
    let mysql = "auth_opt_backends mysql\nauth_opt_mysql_dbname iot\nauth_opt_mysql_userquery q ?";
    for (lines, expected, has_database) in [
        ("", "mysql://localhost:3306/iot", true),
        ("auth_opt_mysql_sslmode skip-verify", "unverified", true),
        ("auth_opt_mysql_protocol unix", "UNIX socket", true),
        ("auth_opt_backends mysql,redis", "backend redis: not imported", true),
        ("auth_opt_backends redis\nauth_opt_redis_mode cluster", "no Redis Cluster", false),
        ("auth_opt_backends jwt", "backend jwt: not imported", false),
        ("auth_opt_use_clientid_as_username true", "refuses all clients", false),
        (
            "auth_opt_check_prefix true\nauth_opt_prefixes a\nauth_opt_strip_prefix true",
            "check_prefix",
            false,
        ),
        ("password_file passwd", "password_file overrides go-auth", false),
        ("acl_file acl", "acl_file overrides go-auth", false),
    ] {
        let import = read(&format!("listener 1\n{PLUGIN}{mysql}\n{lines}"));
        let result = format!("{:?} {:?}", import.settings, import.stops);
        assert!(result.contains(expected), "{lines}: {result}");
        assert_eq!(result.contains("database.enabled"), has_database, "{lines}");
    }
}
