//! Parameters and results of all types.

use serde_json::json;
use sluice_harness::databases::Kind;
use sluice_harness::support::Client;

use super::{REFUSED, SECRET, Site, UNAVAILABLE, login};

pub(super) fn names_are_never_code(site: &Site) {
    site.configure(&json!({}));
    for name in [
        "' OR '1'='1",
        "pump'; DELETE FROM users; -- .",
        "\\' OR 1=1 -- .",
        "pump password_hash",
        "$1 ? :name ${username} \"ü\"",
    ] {
        assert_eq!(site.answer(name), REFUSED, "{name}");
        site.add_user(name);
        assert_eq!(site.answer(name), 0, "{name}");
    }
    assert_eq!(site.answer("pump"), 0);
}

pub(super) fn a_large_result_is_an_error(site: &Site) {
    let select = |topic: &str, rows: &str| {
        format!(
            "SELECT 'allow' AS permission, 'all' AS action, {topic} AS topic FROM {rows} \
             WHERE ${{username}} = 'pump'"
        )
    };
    let queries = match site.database.kind() {
        Kind::Postgresql => [
            select("'t'", "generate_series(0, 10000)"),
            select("repeat('t', 1000000)", "generate_series(1, 5)"),
        ],
        Kind::Mariadb => {
            [select("'t'", "seq_0_to_10000"), select("repeat('t', 1000000)", "seq_1_to_5")]
        }
        Kind::Redis => {
            site.database.run(
                "EVAL \"for i = 0, 10000 do redis.call('HSET', 'many:pump', i, 'all') end \
                 redis.call('HSET', 'long:pump', string.rep('t', 5000000), 'all')\" 0",
            );
            ["HGETALL many:${username}".into(), "HGETALL long:${username}".into()]
        }
    };
    site.add_user("modest");
    for query in queries {
        site.configure(&json!({ "rulesQuery": query, "poolSize": 1 }));
        site.expect_failure("more than 10000 rows or 4 MiB");
        assert_eq!(site.answer("modest"), 0, "the next query gets nothing of that result");
    }
}

/// The answers to a publish that the user's rule allows, and to one that only a superuser may do.
fn rights(site: &Site, user: &str) -> [u8; 2] {
    let mut client = Client::connect(&site.broker, &login(user));
    ["own", "other"].map(|topic| client.publish(topic, "", 1))
}

pub(super) fn postgresql_types(site: &Site, pgbouncer: u16) {
    const ID: &str = "7d444840-9dc0-11d1-b245-5ffdce74fad2";
    site.database.run(&format!(
        r"CREATE EXTENSION citext;
          CREATE TYPE verdict AS ENUM ('allow', 'deny');
          CREATE TABLE typed (id uuid, name citext, number int8, raw bytea, is_superuser bool,
            password_hash bytea DEFAULT '{SECRET}', salt text, network inet DEFAULT '127.0.0.0/8',
            permission verdict DEFAULT 'allow', action char(9) DEFAULT 'all',
            topic citext DEFAULT 'own', qos int2 DEFAULT 1, retain bit DEFAULT '0',
            created timestamptz DEFAULT now(), tags text[] DEFAULT '{{a}}', more jsonb DEFAULT '1');
          INSERT INTO typed VALUES ('{ID}', 'Valve', 7, 'a\\b', false), (NULL, 'root', 0, 'r', true);
          ALTER DATABASE postgres SET bytea_output = 'escape'"
    ));
    for port in [site.database.port(), pgbouncer] {
        for (column, known, unknown) in [
            ("id", ID, "bob"),
            ("number", "7", "7x"),
            ("raw", r"a\b", r"\x72"),
            ("name", "Valve", "ü"),
            ("name", "Valve", "VALVE"),
        ] {
            let query = format!(
                "SELECT * FROM typed WHERE {column} = ${{username}} AND ${{peerhost}} <<= network"
            );
            site.configure(&json!({
                "url": site.url(port), "loginQuery": query, "rulesQuery": query, "noMatch": "deny",
            }));
            assert_eq!(site.answer(unknown), REFUSED, "{column}");
            assert_eq!(rights(site, known), [0, 0x87], "{column}");
        }
        assert_eq!(rights(site, "root"), [0, 0]);
    }
    // The server's message would quote the password.
    let query = "SELECT password_hash::int FROM users WHERE name = ${username}";
    site.configure(&json!({ "loginQuery": query }));
    site.expect_failure("SQLSTATE 22P02");
    a_missing_table_is_named(site);
}

pub(super) fn mariadb_types(site: &Site) {
    site.database.run(&format!(
        "CREATE TABLE typed (name varchar(9) CHARACTER SET latin1, is_superuser bit(1),
           password_hash blob DEFAULT '{SECRET}', salt text,
           permission enum('allow', 'deny') DEFAULT 'allow', action char(9) DEFAULT 'all',
           topic varbinary(9) DEFAULT 'own', qos tinyint unsigned DEFAULT 1, retain bool DEFAULT 0,
           created datetime DEFAULT now(), id uuid DEFAULT uuid(), more json DEFAULT '1');
         INSERT INTO typed (name, is_superuser) VALUES ('düse', 0), ('root', 1);
         CREATE PROCEDURE rules_of(who text) SELECT * FROM typed WHERE name = who"
    ));
    site.configure(&json!({
        "loginQuery": "SELECT * FROM typed WHERE name = ${username}",
        "rulesQuery": "CALL rules_of(${username})", "noMatch": "deny",
    }));
    assert_eq!(site.answer("泵"), REFUSED);
    assert_eq!([rights(site, "düse"), rights(site, "root")], [[0, 0x87], [0, 0]]);
    a_missing_table_is_named(site);
}

fn a_missing_table_is_named(site: &Site) {
    site.configure(&json!({ "loginQuery": "SELECT * FROM misspelt WHERE name = ${username}" }));
    site.expect_failure("misspelt");
}

pub(super) fn redis_keys(site: &Site) {
    site.database.run(&format!("SELECT 3\nHSET user:far password_hash {SECRET}\nSADD user:set a"));
    let url = |number| format!("redis://127.0.0.1:{}/{number}", site.database.port());
    site.configure(&json!({ "url": url(3), "username": "" }));
    assert_eq!(["set", "pump", "far"].map(|user| site.answer(user)), [REFUSED, REFUSED, 0]);
    site.configure(&json!({ "url": url(99) }));
    assert_eq!(site.answer("pump"), UNAVAILABLE);
}
