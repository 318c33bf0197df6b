//! EMQX's tables and keys.

use serde_json::{Value, json};
use sluice_harness::support::Will;
use sluice_harness::tokens::answer;

use super::hashes::{BCRYPT, EMQX, EMQX_SALT};
use super::{DENIED, FAULTY_RULE, REFUSED, SECRET, Site, UNAVAILABLE, check_access, login};

pub(super) fn queries() -> Value {
    json!({
        "loginQuery": "SELECT password_hash, salt, is_superuser FROM mqtt_user \
                       WHERE username = ${username} LIMIT 1",
        "rulesQuery": "SELECT * FROM mqtt_acl WHERE username = ${username} ORDER BY id",
    })
}

/// Sluice does not make this comparison exact.
pub(super) fn any_spelling() -> Value {
    json!({ "loginQuery": "SELECT * FROM mqtt_user WHERE LOWER(username) = LOWER(${username})" })
}

pub(super) fn create_tables(site: &Site) {
    let users = ["pump", "sloppy", "locked", "bare"]
        .map(|name| format!("('{name}', '{BCRYPT}', NULL, NULL),"));
    let hashes = EMQX.map(|(name, option, hash)| {
        format!("('{name}-{option}', '{hash}', '{EMQX_SALT}', false),")
    });
    let (users, hashes, dear) = (users.concat(), hashes.concat(), BCRYPT.replace("$04$", "$31$"));
    site.database.run(&format!(
        "CREATE TABLE mqtt_user (username text, password_hash text, salt text, is_superuser bool);
         INSERT INTO mqtt_user VALUES {users} {hashes} ('root', '{BCRYPT}', '', true),
           ('null', NULL, NULL, true), ('empty', '', '', true), ('dear', '{dear}', '', true),
           ('cut', '1ec1c26b50d5d3c58d9583181af80766', '', true), ('clear', '{SECRET}', '', true);
         CREATE TABLE mqtt_acl (id serial, username text, permission text, action text, topic text,
           qos text, retain smallint, ipaddr text);
         INSERT INTO mqtt_acl (username, permission, action, topic, qos, retain, ipaddr) VALUES
           {RULES}"
    ));
}

const RULES: &str = "
    ('pump', 'deny', 'all', 'own/+/+/key', NULL, NULL, NULL),
    ('pump', 'allow', 'all', 'own/${username}/id-${clientid}/#', NULL, NULL, NULL),
    ('pump', 'allow', 'publish', 'cn/${cert_common_name}', NULL, NULL, NULL),
    ('pump', 'deny', 'publish', 'state', NULL, 1, NULL),
    ('pump', 'allow', 'publish', 'state', '0,1', NULL, NULL),
    ('pump', 'deny', 'subscribe', 'news/#', '2', NULL, NULL),
    ('pump', 'deny', 'subscribe', 'eq news/#', NULL, NULL, NULL),
    ('pump', 'allow', 'subscribe', 'news/#', NULL, NULL, NULL),
    ('pump', 'allow', 'all', 'eq exact/+', '1', NULL, NULL),
    ('pump', 'allow', 'publish', 'near', NULL, NULL, '127.0.0.9/8'),
    ('pump', 'allow', 'publish', 'far', NULL, NULL, '192.0.2.0/24'),
    ('sloppy', 'Deny', 'publish', 'a', NULL, NULL, NULL),
    ('sloppy', 'deny', 'write', 'b', NULL, NULL, NULL),
    ('sloppy', 'deny', 'publish', 'c', '7', NULL, NULL),
    ('sloppy', 'deny', 'publish', 'd/#/x', NULL, NULL, NULL),
    ('sloppy', 'deny', 'publish', 'e/${zone}', NULL, NULL, NULL),
    ('sloppy', 'deny', 'publish', 'f', NULL, NULL, 'here'),
    ('sloppy', 'deny', 'publish', 'g/${clientid}', NULL, NULL, NULL),
    ('sloppy', 'allow', 'publish', 'h/1', NULL, 5, NULL),
    ('sloppy', 'allow', NULL, 'h/2', NULL, NULL, NULL),
    ('sloppy', 'deny', 'all', 'h/#', NULL, NULL, NULL),
    ('locked', 'allow', 'all', '${clientid}/#', NULL, NULL, NULL),
    ('locked', 'deny', 'all', NULL, NULL, NULL, NULL),
    ('root', 'deny', 'all', '#', NULL, NULL, NULL)";

pub(super) fn each_hash_works(site: &Site) {
    for (name, option, _) in EMQX {
        let field = if name == "pbkdf2" { "pbkdf2Mac" } else { "saltPosition" };
        site.configure(&[
            &queries(),
            &json!({ "hash": name, field: option, "pbkdf2Iterations": 10 }),
        ]);
        site.check_password(&format!("{name}-{option}"));
    }
}

pub(super) fn an_unusable_hash_denies(site: &Site) {
    for hash in ["auto", "plain", "sha256"] {
        site.configure(&[&queries(), &json!({ "hash": hash })]);
        for (user, password) in
            [("null", ""), ("empty", ""), ("dear", SECRET), ("cut", SECRET), ("nobody", SECRET)]
        {
            assert_eq!(site.answer(user, password), REFUSED, "{user} with {hash}");
        }
        assert_eq!(site.answer("clear", SECRET) == 0, hash == "plain");
    }
}

pub(super) fn placeholders_are_bound(site: &Site) {
    for condition in [
        "username = \"${username}\" AND '${clientid}' = 'of-pump' AND ${peerhost} = '127.0.0.1'",
        "username = '%u' /* whose ${row}? */ AND 'it''s $1?' <> '%c' -- that's all",
        "username = ${username} AND 'data' LIKE '%a'",
        "username = ${username} AND ${password} = 's3cret' AND ${cert_common_name} = ''",
    ] {
        let query = format!("SELECT password_hash AS password FROM mqtt_user WHERE {condition}");
        site.configure(&[&json!({ "loginQuery": query })]);
        site.check_password("pump");
        assert_eq!(site.answer("x' OR username = 'pump", SECRET), REFUSED);
    }
}

pub(super) fn rules_apply_in_order(site: &Site) {
    site.configure(&[&queries()]);
    site.check_access(
        "pump",
        "p1",
        &["publish 2 own/pump/id-p1/x", "publish 1 state", "publish 1 near"],
        &[
            "publish 1 own/pump/id-p1/key",
            "publish 1 own/pump/id-p2/x",
            "publish 2 state",
            "retain 1 state",
            "publish 1 far",
            "publish 1 cn/",
            "publish 1 exact/x",
            "subscribe 1 state",
        ],
    );
    let with_will = |will| answer(&site.broker, &login("pump", "p2").will(will));
    let will = || Will::new("state", "gone");
    assert_eq!([will(), will().retain()].map(with_will), [0, DENIED]);

    let mut reader = site.connect("pump", "p3");
    check_access(
        &mut reader,
        &["subscribe 1 news/+", "subscribe 1 exact/+"],
        &["subscribe 2 news/x", "subscribe 1 news/#", "subscribe 1 exact/x", "subscribe 0 exact/+"],
    );
    let all = ["publish 2 news/1", "publish 1 exact/1", "subscribe 0 $SYS/brokers/+/clients/#"];
    site.check_access("root", "r1", &all, &[]);
    assert_eq!([(); 2].map(|()| reader.recv_and_ack().topic()), ["news/1", "exact/1"]);
    site.check_access("bare", "b1", &[], &["publish 1 x", "subscribe 1 x"]);

    site.configure(&[&queries(), &json!({ "noMatch": "allow", "superusers": false })]);
    site.check_access("bare", "b2", &["publish 1 x", "subscribe 1 #"], &[]);
    site.check_access("root", "r2", &[], &["publish 1 x"]);
}

pub(super) fn faulty_rules_never_widen_access(site: &Site) {
    let open = json!({ "noMatch": "allow" });
    site.configure(&[&queries(), &open]);
    let denied = ["a", "b", "c", "d/1/x", "e/1", "f", "g/s/1", "h/1", "h/2"]
        .map(|topic| format!("publish 1 {topic}"));
    site.check_access("sloppy", "s/1", &["publish 1 z"], &denied.each_ref().map(String::as_str));
    site.check_access("locked", "l1", &["publish 1 l1/x"], &["publish 1 z", "subscribe 0 $z"]);
    site.check_access("locked", "+", &[], &["publish 1 l1/x"]);
    site.check_access("locked", "$SYS", &[], &["subscribe 0 $SYS/brokers/+/clients/#"]);
    site.broker.eventually("a warning", |broker| broker.log().contains(FAULTY_RULE));

    for (field, query) in [
        ("rulesQuery", "SELECT action, topic FROM mqtt_acl"),
        ("superuserQuery", "SELECT * FROM mqtt_acl"),
    ] {
        site.configure(&[&queries(), &open, &json!({ field: query })]);
        assert_eq!(site.answer("pump", SECRET), UNAVAILABLE, "{query}");
    }
}

pub(super) fn fixed_rules_surround_the_rows(site: &Site) {
    let fixed = json!({
        "rulesBefore": [
            { "permission": "deny", "action": "all", "topic": "near", "clientid_re": "^guest" },
        ],
        "rulesAfter": [{ "permission": "allow", "action": "publish", "topics": ["state", "log"],
                         "qos": [1], "username": "pump" }],
    });
    site.configure(&[&queries(), &fixed]);
    site.check_access("pump", "guest-1", &["publish 1 log"], &["publish 1 near", "retain 1 state"]);
    site.check_access("pump", "no-guest", &["publish 1 near"], &["publish 2 log"]);
    site.check_access("bare", "b3", &[], &["publish 1 log"]);
}

pub(super) fn denials_and_blocks_cover_spellings_of_a_name(site: &Site) {
    let fixed = json!({ "rulesBefore": [
        { "permission": "deny", "action": "all", "topic": "near", "username": "pump" },
        { "permission": "allow", "action": "all", "topic": "log", "username": "pump" },
    ] });
    site.configure(&[&queries(), &any_spelling(), &fixed]);
    let mut client = site.connect("PUMP ", "loud");
    check_access(&mut client, &["publish 1 state"], &["publish 1 near", "publish 1 log"]);
    let ctl = |command| sluice_harness::scenarios::browse::ctl(&site.operator, command);
    ctl("blocks add --by username Pump");
    client.expect_disconnect(&[0x98]);
    assert_eq!(["pump", "Pump "].map(|user| site.answer(user, SECRET)), [0x8A; 2]);
    assert!(ctl("access c publish state --username PUMP").contains("is blocked"));
}

pub(super) fn rules_beyond_the_limit_allow_nothing(site: &Site) {
    let many = json!({
        "rulesQuery": "SELECT 'allow' AS permission, 'publish' AS action, 'n/' || n AS topic \
                       FROM generate_series(1, 10000) n",
        "rulesAfter": [{ "permission": "deny", "action": "all", "topic": "last" }],
        "noMatch": "allow",
    });
    site.configure(&[&queries(), &many]);
    site.check_access("bare", "b4", &["publish 1 n/10000"], &["publish 1 last"]);
}

pub(super) fn version_4_works(site: &Site) {
    site.database.run(
        "CREATE TABLE old_acl (id serial, allow int, ipaddr text, username text, clientid text,
           access int, topic text);
         INSERT INTO old_acl (allow, username, clientid, access, topic) VALUES
           (1, '$all', NULL, 3, 'v4/%c/#'), (0, 'pump', NULL, 2, 'v4/+/key'),
           (1, 'pump', 'another', 3, '#')",
    );
    site.configure(&[&json!({
        "loginQuery": "select password_hash as password from mqtt_user where username = '%u'",
        "superuserQuery": "select is_superuser from mqtt_user where username = '%u' limit 1",
        "rulesQuery": "select allow, ipaddr, username, clientid, access, topic from old_acl \
                       where ipaddr = '%a' or username in ('%u', '$all') or clientid = '%c' \
                       order by id",
    })]);
    let allowed = ["publish 1 v4/p4/x", "subscribe 1 v4/p4/key"];
    site.check_access("pump", "p4", &allowed, &["publish 1 v4/p4/key", "publish 1 x"]);
    site.check_access("root", "r4", &["publish 1 x"], &[]);
}

pub(super) fn with_redis(site: &Site) {
    let (hash, position, digest) = EMQX[2];
    site.database.run(&format!(
        r#"HSET mqtt:pump password_hash {digest} salt {EMQX_SALT}
           HSET mqtt:root password_hash {digest} salt {EMQX_SALT} is_superuser 1
           HSET mqtt:null is_superuser 1
           HSET mqtt_acl:pump up/${{clientid}} publish down/# subscribe old/%u 3 typo everything
           HSET mqtt_acl:pump state '{{"action":"publish","qos":[1],"retain":false}}'"#
    ));
    site.configure(&[&json!({
        "loginQuery": "HMGET mqtt:${username} password_hash salt is_superuser",
        "rulesQuery": "hgetall \"mqtt_acl:${username}\"",
        "hash": hash, "saltPosition": position,
    })]);
    site.check_password("pump");
    assert_eq!(site.answer("null", ""), REFUSED);
    site.check_access(
        "pump",
        "p1",
        &["publish 1 up/p1", "subscribe 1 down/+", "publish 1 old/pump", "publish 1 state"],
        &["subscribe 1 up/p1", "publish 1 typo", "publish 2 state", "retain 1 state"],
    );
    site.check_access("root", "r1", &["publish 1 x"], &[]);
}
