//! Tenants in a column, and in VerneMQ's mountpoints.

use serde_json::json;

use super::hashes::{BCRYPT, OTHER};
use super::{DENIED, REFUSED, SECRET, Site};

/// MySQL ignores case, but the names of tenants do not. Needs VerneMQ's table.
pub(super) fn rows_name_the_tenant(mut site: Site) {
    ["m", "M", "n"].into_iter().for_each(|name| site.operator.adopting_tenant(name));
    site.database.run(&format!(
        "CREATE TABLE members (name text, tenant text, password_hash text);
         INSERT INTO members VALUES ('ida', 'm', '{BCRYPT}'), ('ida', 'n', '{OTHER}'),
           ('mover', 'm', '{BCRYPT}'), ('stray', NULL, '{BCRYPT}'), ('lost', 'x', '{BCRYPT}')"
    ));
    let query = "SELECT * FROM members WHERE name = ${username}";
    let by_name = json!({ "loginQuery": query });
    let column = json!({ "tenantColumn": "tenant", "recheckIntervalMs": 1 });
    site.configure(&[&by_name]);
    assert_eq!(["stray", "lost"].map(|user| site.answer(user, SECRET)), [0, 0]);
    site.configure(&[&by_name, &column]);
    assert_eq!(["stray", "lost"].map(|user| site.answer(user, SECRET)), [REFUSED, DENIED]);
    let mut mover = site.connect("mover", "c2");
    site.operator.get("/api/client-session?clientId=$tenant/m/c2").ok();
    site.database.run("UPDATE members SET tenant = 'n' WHERE name = 'mover'");
    mover.expect_disconnect(&[DENIED]);

    site.configure(&[
        &json!({ "loginQuery": format!("{query} AND tenant = ${{tenant}}") }),
        &column,
    ]);
    site.broker.change_setting("LISTENER_TCP_TENANT_SEPARATOR", ":");
    site.broker.restart();
    site.operator.address = site.broker.http_address();
    let answers = |user| ["m", "M", "n"].map(|it| site.answer(&format!("{it}:{user}"), SECRET));
    assert_eq!(answers("ida"), [0, REFUSED, REFUSED]);
    site.configure(&[&json!({ "convention": "vernemq", "mountpoint": "${tenant}" })]);
    assert_eq!(answers("valve"), [0, REFUSED, REFUSED]);
    site.check_access("m:valve", "v1", &["publish 1 m/valve/v1/x"], &["publish 1 n/valve/v1/x"]);
}
