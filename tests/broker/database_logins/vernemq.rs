//! VerneMQ's table and keys.

use serde_json::{Value, json};
use sluice_harness::databases::Kind;
use sluice_harness::tokens::answer;

use super::hashes::{BCRYPT, OTHER};
use super::{DENIED, REFUSED, SECRET, Site, login};

/// The mountpoint, client ID, user name and hash, and the rules for publishing and subscribing.
fn rows() -> [([&'static str; 4], Value, Value); 6] {
    let publish = json!([
        { "pattern": "%m/%u/%c/#" },
        { "pattern": "part/x%u" },
        { "pattern": "small", "max_qos": 1, "max_payload_size": 4, "allowed_retain": false },
        { "pattern": "moved", "modifiers": { "topic": "elsewhere" } },
        { "pattern": "typo", "max_qos": "one" },
    ]);
    let any = || json!([{ "pattern": "any" }]);
    [
        (["m", "*", "valve", BCRYPT], any(), Value::Null),
        (["m", "v1", "valve", BCRYPT], publish, json!([{ "pattern": "cmd/#", "max_qos": 1 }])),
        (["m", "v2", "valve", OTHER], json!([{ "pattern": "#" }]), any()),
        (["m", "v3", "valve", BCRYPT], json!("#"), json!([])),
        (["m", "v4", "bound", BCRYPT], any(), any()),
        (["", "*", "outside", BCRYPT], any(), any()),
    ]
}

pub(super) fn with_sql(site: &Site) {
    let (setup, json, functions) = if site.database.kind() == Kind::Postgresql {
        let crypt = |kind| format!("crypt('{SECRET}', gen_salt('{kind}'))");
        ("CREATE EXTENSION pgcrypto;", "json", ["bf", "md5", "des", "xdes"].map(crypt))
    } else {
        let calls = ["PASSWORD('_')", "MD5('_')", "SHA1('_')", "SHA2('_', 256)"];
        ("", "text", calls.map(|call| call.replace('_', SECRET)))
    };
    let rows = rows().map(|(texts, publish, subscribe)| {
        format!("('{}', '{publish}', '{subscribe}')", texts.join("', '"))
    });
    let hashed =
        |(number, call)| format!("('m', 'of-user-{number}', 'user-{number}', {call}, NULL, NULL)");
    let rows: Vec<String> = functions.iter().enumerate().map(hashed).chain(rows).collect();
    site.database.run(&format!(
        "{setup} CREATE TABLE vmq_auth_acl (mountpoint varchar(10), client_id varchar(128),
           username varchar(128), password varchar(128), publish_acl {json}, subscribe_acl {json});
         INSERT INTO vmq_auth_acl VALUES {}",
        rows.join(",")
    ));
    check(site);
    // The rules are those of the row whose password the client has.
    site.check_access("valve", "v2", &["publish 1 any"], &["publish 1 x", "subscribe 1 any"]);
    a_delayed_message_is_not_judged_by_another_row(site);
    (0..functions.len()).for_each(|number| site.check_password(&format!("user-{number}")));
}

pub(super) fn with_redis(site: &Site) {
    let commands = rows().map(|([key @ .., hash], publish, subscribe)| {
        let value = json!({ "passhash": hash, "publish_acl": publish, "subscribe_acl": subscribe });
        format!("SET '{}' '{value}'", json!(key))
    });
    site.database.run(&commands.join("\n"));
    check(site);
    // The key for `*` applies only to a client without its own.
    let logins = [login("valve", "v2"), login("valve", "v7")];
    assert_eq!(logins.map(|login| answer(&site.broker, &login)), [REFUSED, 0]);
}

/// The sender has the password of the row for `*`. The row for its ID allows nothing.
fn a_delayed_message_is_not_judged_by_another_row(site: &Site) {
    site.database.run(&format!(
        "INSERT INTO vmq_auth_acl VALUES ('m', 'v7', 'valve', '{OTHER}', NULL, NULL)"
    ));
    let mut reader = site.connect("bound", "v4");
    assert_eq!(reader.subscribe("any", 1), 1);
    assert_eq!(site.connect("valve", "v7").publish("$delayed/1/any", "later", 1), 0);
    // Earlier messages may still be on their way.
    while reader.recv_and_ack().payload() != "later" {}
}

fn check(site: &Site) {
    site.configure(&[&json!({ "convention": "vernemq" })]);
    site.check_password("outside");
    site.configure(&[&json!({ "convention": "vernemq", "mountpoint": "m" })]);
    site.check_access(
        "valve",
        "v1",
        &["retain 2 m/valve/v1/x", "publish 1 part/x%u", "subscribe 1 cmd/+"],
        &[
            "publish 1 any",
            "publish 1 part/xvalve",
            "publish 2 small",
            "retain 1 small",
            "publish 1 moved",
            "publish 1 typo",
            "subscribe 2 cmd/x",
            "subscribe 1 small",
        ],
    );
    let mut valve = site.connect("valve", "v1");
    assert!(valve.publish("small", "1234", 1) < 0x80);
    assert_eq!(valve.publish("small", "12345", 1), DENIED);
    site.check_access("valve", "v3", &[], &["publish 1 any", "subscribe 1 any"]);
    let logins = [login("bound", "v4"), login("bound", "v5"), login("outside", "v6")];
    assert_eq!(logins.map(|login| answer(&site.broker, &login)), [0, REFUSED, REFUSED]);
}
