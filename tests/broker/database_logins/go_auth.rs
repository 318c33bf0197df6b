//! The queries, keys and hashes of mosquitto-go-auth.

use serde_json::{Value, json};
use sluice_harness::databases::Kind;
use sluice_harness::operator;
use sluice_harness::scenarios::browse::ctl;
use sluice_harness::tokens::answer;

use super::hashes::{BCRYPT, GO_AUTH, GO_AUTH_UTF_8};
use super::{REFUSED, SECRET, Site, UNAVAILABLE, check_access, login};
use crate::ctl_command::Ctl;

/// Returns a text for each user and its hash.
fn users(format: impl Fn(&str, &str) -> String) -> Vec<String> {
    let others = [("lamp", BCRYPT), ("boss", BCRYPT), ("wide", BCRYPT), ("utf-8", GO_AUTH_UTF_8)];
    let numbered = GO_AUTH.iter().enumerate().map(|(n, hash)| format(&format!("user-{n}"), hash));
    numbered.chain(others.map(|(name, hash)| format(name, hash))).collect()
}

pub(super) fn with_sql(site: &Site) {
    let users = users(|name, hash| format!("('{name}', '{hash}')")).join(",");
    site.database.run(&format!(
        "CREATE TABLE account (name text, pass text); INSERT INTO account VALUES {users};
         CREATE TABLE acl (name text, topic text, rw int);
         INSERT INTO acl VALUES ('lamp', 'out/%u-%c', 2), ('lamp', 'in/+', 4), ('lamp', 'in/b', 1),
           ('lamp', 'both', 3), ('lamp', '$share/g/jobs', 4), ('lamp', NULL, 7), ('wide', '#', 7)"
    ));
    let [name, access] =
        if site.database.kind() == Kind::Postgresql { ["$1", "$2"] } else { ["?"; 2] };
    let queries = json!({
        "convention": "go-auth",
        "loginQuery": format!("SELECT pass FROM account WHERE name = {name} AND name <> '?$2'"),
        "superuserQuery": format!("SELECT COUNT(*) FROM account WHERE name = {name} AND name = 'boss'"),
        "rulesQuery": format!("SELECT topic FROM acl WHERE name = {name} AND (rw & {access}) > 0"),
    });
    check(site, &queries);
    site.configure(&[&queries, &json!({ "rulesQuery": null })]);
    site.check_access("lamp", "l2", &["publish 1 x", "subscribe 1 #"], &[]);
    let fixed = json!([{ "permission": "allow", "action": "publish", "topic": "x" }]);
    site.configure(&[&queries, &json!({ "rulesQuery": null, "rulesAfter": fixed })]);
    site.check_access("lamp", "l4", &["publish 1 x"], &["publish 1 y", "subscribe 1 #"]);
    if site.database.kind() == Kind::Postgresql {
        // The plugin insists on both parameters, so a query that needs no access level does this.
        let query = "SELECT name || '/#' FROM account WHERE name = $1 AND $2 = $2";
        site.configure(&[&queries, &json!({ "rulesQuery": query })]);
        site.check_access("lamp", "l3", &["subscribe 1 lamp/#"], &["publish 1 x"]);
    }
}

pub(super) fn with_redis(site: &Site) {
    let users = users(|name, hash| format!("SET {name} {hash}")).join("\n");
    site.database.run(&format!(
        "{users}
         MSET boss:su true lamp:su 1
         SADD common:wacls out/%u-%c
         SADD lamp:wacls own/%u
         SADD lamp:sacls in/+ $share/g/jobs
         SADD lamp:racls in/b
         SADD lamp:rwacls both
         SADD wide:rwacls #
         SADD wide:sacls #"
    ));
    check(site, &json!({ "convention": "go-auth" }));
    site.check_access("lamp", "l2", &["publish 1 own/%u"], &["publish 1 own/lamp"]);
    assert_eq!(site.answer("boss:su", "true"), REFUSED);
    let access = |user| ctl(&site.operator, &format!("access c subscribe in/b --username {user}"));
    let allowed = access("lamp");
    assert!(allowed.contains("lamp:sacls") && !allowed.contains("QoS"), "{allowed}");
    site.database.run("SET wide:racls text");
    assert_eq!([SECRET, "guess"].map(|it| site.answer("wide", it)), [UNAVAILABLE, REFUSED]);
    assert!(access("wide").contains("cannot read the client's rules"));
}

fn check(site: &Site, configuration: &Value) {
    site.configure(&[configuration]);
    (0..GO_AUTH.len()).for_each(|number| site.check_password(&format!("user-{number}")));
    assert_eq!(site.answer("utf-8", SECRET), REFUSED);
    let mut lamp = site.connect("lamp", "l1");
    check_access(
        &mut lamp,
        &[
            "publish 1 out/lamp-l1",
            "publish 1 both",
            "subscribe 1 in/#",
            "subscribe 1 $share/g/jobs",
        ],
        &["publish 1 out/lamp-l2", "publish 1 in/b", "subscribe 1 both", "subscribe 1 #"],
    );
    site.check_access("boss", "boss-1", &["publish 1 in/a", "publish 1 in/b"], &[]);
    assert_eq!(lamp.recv_and_ack().topic(), "in/b", "subscribing does not imply reading");
    site.check_access("wide", "w1", &["publish 1 x", "subscribe 0 $SYS/broker/uptime"], &[]);

    site.configure(&[configuration, &json!({ "saltEncoding": "utf-8", "superusers": false })]);
    site.check_password("utf-8");
    site.check_access("boss", "boss-2", &[], &["publish 1 in/a"]);
}

#[test]
fn a_csv_file_can_contain_the_hashes_of_go_auth() {
    let broker = operator::setup_basic().start();
    let ctl = Ctl::new(&broker);
    ctl.log_in();
    let path = ctl.folder.path().join("users.csv");
    let lines = users(|name, hash| format!("{name},\"{hash}\"\n")).concat();
    std::fs::write(&path, format!("username,password_hash\n{lines}")).unwrap();
    let output = ctl.run_with(&["credentials", "import", path.to_str().unwrap()], "");
    assert!(output.status.success(), "{output:?}");
    for user in users(|name, _| name.to_owned()) {
        let connect = |password| login(&user, "").password(password);
        let answers = [SECRET, "s3cre"].map(|password| answer(&broker, &connect(password)));
        assert_eq!(answers, [0, REFUSED], "{user}");
    }
}
