//! Neither a fast login nor the cache outlives the hash in the database.

use serde_json::json;
use sluice_harness::tokens::PROVIDER;

use super::hashes::{BCRYPT, GO_AUTH, OTHER};
use super::{REFUSED, SECRET, Site, emqx};

#[track_caller]
fn hashes_for_login(site: &Site, user: &str, password: &str) -> f64 {
    let hashes = || site.broker.metric("passwordHashes_total").unwrap();
    let before = hashes();
    assert_eq!(site.answer(user, password), 0);
    hashes() - before
}

pub(super) fn spellings_of_a_name_share_a_keyed_hash(site: &Site) {
    site.database.run(&format!("INSERT INTO mqtt_user VALUES ('fan', '{OTHER}', '', false)"));
    site.configure(&[&emqx::any_spelling()]);
    assert_eq!(["fan", "FAN"].map(|user| hashes_for_login(site, user, "other")), [1.0, 0.0]);
}

/// Otherwise, the response time would show which users exist.
pub(super) fn each_refusal_costs_one_hash(site: &Site) {
    site.database.run(&format!("SET lock {}", GO_AUTH[4]));
    site.configure(&[&json!({ "convention": "go-auth" })]);
    site.operator.credential("stored", &json!({ "userName": "stored", "password": SECRET }));
    site.operator.post(&format!("{PROVIDER}/MQTT_BASIC/enable"), &json!({})).ok();
    let hashes = || site.broker.metric("passwordHashes_total").unwrap();
    for user in ["lock", "stored", "nobody"] {
        let before = hashes();
        assert_eq!((site.answer(user, "guess"), hashes() - before), (REFUSED, 1.0), "{user}");
    }
}

pub(super) fn the_cache_keeps_only_rules(site: &Site) {
    site.database.run(&format!("SET door {BCRYPT}\nSADD door:wacls old"));
    site.configure(&[
        &json!({ "convention": "go-auth", "cacheTtlMs": 3_600_000, "recheckIntervalMs": 0 }),
    ]);
    site.check_access("door", "d1", &["publish 1 old"], &["publish 1 new"]);
    site.database.run("SADD door:wacls new");
    site.check_access("door", "d2", &["publish 1 old"], &["publish 1 new"]);
    site.database.run("DEL door");
    assert_eq!(site.answer("door", SECRET), REFUSED);
}

pub(super) fn survive_a_crash_and_follow_the_row(site: &mut Site) {
    site.database.run(&format!("SET fan {OTHER}"));
    site.configure(&[&json!({ "convention": "go-auth" })]);
    assert_eq!([(); 2].map(|()| hashes_for_login(site, "fan", "other")), [1.0, 0.0]);
    // A login does not wait until its keyed hash is stored, but this later write does.
    site.configure(&[&json!({ "convention": "go-auth" })]);
    site.broker.kill_and_restart();
    assert_eq!(hashes_for_login(site, "fan", "other"), 0.0);
    site.database.run(&format!("SET fan {}", GO_AUTH[0]));
    assert_eq!(site.answer("fan", "other"), REFUSED);
    site.check_password("fan");
}
