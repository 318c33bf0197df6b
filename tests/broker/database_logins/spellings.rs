//! Names in columns that ignore case, accents or trailing spaces.

use serde_json::json;
use sluice_harness::databases::Kind;
use sluice_harness::tokens::answer;

use super::hashes::BCRYPT;
use super::{REFUSED, Site, login};

/// Replaces VerneMQ's table with one that suits all conventions, and then restores it.
pub(super) fn only_the_exact_name_logs_in(site: &Site) {
    let (setup, kind, parameter) = match site.database.kind() {
        Kind::Postgresql => ("CREATE EXTENSION citext;", "citext", "$1"),
        Kind::Mariadb | Kind::Redis => ("", "varchar(20) COLLATE utf8mb4_general_ci", "?"),
    };
    site.database.run(&format!(
        "{setup} ALTER TABLE vmq_auth_acl RENAME TO kept;
         CREATE TABLE vmq_auth_acl (mountpoint text, client_id {kind}, username {kind},
           password text, publish_acl text, subscribe_acl text);
         INSERT INTO vmq_auth_acl VALUES ('', 'exact', 'pump', '{BCRYPT}', NULL, NULL)"
    ));
    let query = |condition: &str| format!("SELECT password FROM vmq_auth_acl a WHERE {condition}");
    let both = query("a.username = ${username} AND (${clientid} = client_id) LIMIT 1");
    for (configuration, checks_id) in [
        (json!({ "loginQuery": both }), true),
        (json!({ "loginQuery": query("username='%u'") }), false),
        (
            json!({ "convention": "go-auth", "loginQuery": query(&format!("username = {parameter}")) }),
            false,
        ),
        (json!({ "convention": "vernemq" }), true),
    ] {
        site.configure(&[&configuration]);
        let answer = |user, id| answer(&site.broker, &login(user, id));
        let others = ["Pump", "pump ", "pümp"].map(|user| answer(user, "exact"));
        assert_eq!((others, answer("pump", "exact")), ([REFUSED; 3], 0), "{configuration}");
        assert_eq!(answer("pump", "Exact") == REFUSED, checks_id, "{configuration}");
    }
    site.database.run("DROP TABLE vmq_auth_acl; ALTER TABLE kept RENAME TO vmq_auth_acl");
}
