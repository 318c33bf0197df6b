//! An import gives no client more than it had in EMQX.

use serde_json::json;
use sluice_harness::support::{Client, Connect, Random};
use sluice_migration::emqx::{self, Unexported, translate_config};
use sluice_security::{AuthRules, ImportedCredential, Permissions, PlaceholderValues};
use tempfile::TempDir;

use super::{
    CONFIG, Moved, atom, banned, binary, dry_run, export, login, number, stops, table, try_dry_run,
    tuple, user, with_rules,
};
use crate::access_mistakes::token;
use crate::import_outcome::ImportOutcome;

const JWT: &str = "authentication = [{mechanism = jwt, secret = 0123456789abcdef0123456789abcdef}";

#[test]
fn the_stock_rules_refuse_subscriptions_to_everything() {
    let rules = r##"{deny, all, subscribe, [{eq, "+/#"}]}. {allow, all}."##;
    let config = with_rules(rules).replace("authentication = [", JWT);
    let Moved { broker, .. } = &Moved::from(&config, &[("emqx_retainer_message", &table([]))]);
    for connect in [login("pump"), Connect::v5("t").user("t").password(token(&json!({})))] {
        let mut client = Client::connect(broker, &connect);
        let filters = ["#", "+/#", "$share/g/#", "other/#", "+/+/#", "$vendor/#"];
        assert_eq!(filters.map(|it| client.subscribe(it, 1)), [0x87, 0x87, 0x87, 1, 1, 1]);
        client.publish("other/a", "m", 1);
        assert_eq!(client.recv_and_ack().topic(), "other/a");
    }
}

#[test]
fn a_denial_for_a_client_id_applies_to_the_users_who_can_choose_it() {
    let config = with_rules(r##"{deny, {clientid, "kiosk"}, all, ["doors/#"]}. {allow, all}."##);
    let Moved { broker, report, .. } = &Moved::from(&config, &[]);
    assert!(stops(report).contains("doors/# for the client ID kiosk"), "{report}");
    let mut kiosk = Client::connect(broker, &Connect::v5("kiosk").user("pump").password("s3cret"));
    assert_eq!(["doors/1", "lamps/1"].map(|topic| kiosk.subscribe(topic, 1)), [0x87, 1]);
}

#[test]
fn a_token_cannot_evade_a_denial_with_a_name_that_emqx_replaced() {
    let rules = r##"{deny, {clientid, "kiosk"}, all, ["doors/#"]}.
        {deny, all, all, ["keys/${clientid}"]}. {allow, all}."##;
    let config = with_rules(rules).replace("authentication = [", JWT);
    let config = config + "mqtt.peer_cert_as_clientid = cn";
    let Moved { broker, .. } = &Moved::from(&config, &[("emqx_banned", &table([]))]);
    for connect in [login("pump"), Connect::v5("t").user("t").password(token(&json!({})))] {
        let mut client = Client::connect(broker, &connect);
        let codes = ["doors/1", "keys/kiosk", "lamps/1"].map(|topic| client.subscribe(topic, 1));
        assert_eq!(codes, [0x87, 0x87, 1]);
    }
}

#[test]
fn a_listener_stays_off_if_a_password_was_valid_only_with_its_users_certificate() {
    let required = "ssl_options {verify = verify_peer, fail_if_no_peer_cert = true}";
    for (kind, listener, needs_certificate) in [
        ("ssl", required, true),
        ("ssl", "ssl_options.verify = verify_peer", false),
        ("tcp", "proxy_protocol = true", true),
        ("tcp", "bind = 1883", false),
    ] {
        for (user_id, replaced) in [
            ("username", "username"),
            ("username", "clientid"),
            ("clientid", "username"),
            ("clientid", "clientid"),
        ] {
            let config = format!(
                "authentication = [{{mechanism = password_based, backend = built_in_database
                   user_id_type = {user_id}}}]
                 mqtt.peer_cert_as_{replaced} = cn, listeners.{kind}.default {{ {listener} }}"
            );
            let report = dry_run(&config, &[("emqx_banned", &table([]))]);
            let is_off = needs_certificate && user_id == replaced;
            // The TLS listener also lacks its files.
            let is_tcp_off = report.contains("listener.tcp.enabled: false");
            assert_eq!(is_tcp_off, is_off && kind == "tcp", "{report}");
            let reason = format!("cannot apply mqtt.peer_cert_as_{replaced}");
            assert_eq!(stops(&report).contains(&reason), is_off, "{report}");
        }
    }
}

#[test]
fn a_ban_that_would_end_stops_the_import() {
    let address = tuple([10, 0, 0, 0].map(number));
    let network = tuple([atom("peerhost_net"), tuple([address.clone(), address, number(8)])]);
    let name = atom("emqx_banned_rules");
    let of_network = tuple([name, network, binary(""), binary(""), number(1), atom("infinity")]);
    for (setting, ban, subject) in [
        ("", of_network, "peerhost_net"),
        ("mqtt.peer_cert_as_clientid = cn", banned("thief", atom("infinity")), "thief"),
    ] {
        let tables = [("emqx_banned", &table([ban])[..])];
        let output = try_dry_run(&[], &format!("{CONFIG}{setting}"), &tables).unwrap_err();
        let (_, reasons) = output.split_once("nothing was imported").expect(&output);
        assert!(reasons.contains(subject), "{output}");
    }
}

#[test]
fn an_authenticator_stays_off_if_it_would_admit_those_that_an_earlier_one_refuses() {
    let http =
        r#"mechanism = password_based, backend = http, url = "http://localhost/${username}""#;
    for (first, profile, is_on) in [
        ("mechanism = password_based, backend = ldap", "legacy", false),
        ("mechanism = cinfo", "legacy", false),
        ("mechanism = scram, backend = built_in_database", "legacy", true),
        (http, "legacy", true),
        (http, "hardened", false),
    ] {
        let config =
            CONFIG.replace("authentication = [", &format!("authentication = [{{{first}}}"));
        let meta = format!("version = \"6.3.4\"\nsecurity_profile = {profile}");
        let report = dry_run(&config, &[("../META.hocon", meta.as_bytes())]);
        assert_eq!(report.contains("basic.enabled: true"), is_on, "{report}");
        assert_eq!(stops(&report).contains("security.mqtt.basic.enabled"), !is_on, "{report}");
    }
    let config = format!("authentication = [{{mechanism = cinfo}}, {{{http}}}]");
    let outcome = ImportOutcome::of(translate_config(&config).unwrap());
    assert_eq!(outcome.value("security.mqtt.http.enabled"), "false");
}

#[derive(Clone, Copy, Debug)]
struct Peer {
    username: Option<&'static str>,
    client_id: &'static str,
    is_local: bool,
}

/// A field of a rule: its text, whether every credential can express it, and its meaning.
type Field<T> = (&'static str, bool, T);

const CONDITIONS: [Field<fn(Peer) -> bool>; 9] = [
    ("all", true, |_| true),
    ("{security_profile, hardened}", true, |_| true),
    ("{security_profile, legacy}", true, |_| false),
    (r#"{user, "a"}"#, false, |it| it.username == Some("a")),
    (r#"{client, "b"}"#, false, |it| it.client_id == "b"),
    (r#"{user, {re, "^b"}}"#, false, |it| it.username == Some("b")),
    (r#"{ipaddr, "127.0.0.1"}"#, false, |it| it.is_local),
    (r#"{'and', [{user, "a"}, {client, "a"}]}"#, false, |it| {
        it.username == Some("a") && it.client_id == "a"
    }),
    (r#"{'or', [{client, "a"}, {ipaddr, "127.0.0.1"}]}"#, false, |it| {
        it.client_id == "a" || it.is_local
    }),
];
/// The arguments are whether the client publishes, and the QoS.
const ACTIONS: [Field<fn(bool, u8) -> bool>; 5] = [
    ("all", true, |_, _| true),
    ("publish", true, |is_publish, _| is_publish),
    ("subscribe", true, |is_publish, _| !is_publish),
    ("{publish, [{qos, 1}]}", false, |is_publish, qos| is_publish && qos == 1),
    ("{subscribe, [{qos, 1}]}", false, |is_publish, qos| !is_publish && qos == 1),
];
type MatchesTopic = fn(Peer, &str) -> bool;
const FILTERS: [Field<MatchesTopic>; 12] = [
    ("all", true, |_, _| true),
    (r##"["#"]"##, true, |_, topic| !topic.starts_with('$')),
    (r##"["t/#"]"##, true, |_, topic| topic.starts_with("t/")),
    (r#"["+/a"]"#, true, |_, topic| !topic.starts_with('$') && topic.ends_with("/a")),
    (r##"["$SYS/#"]"##, true, |_, topic| topic.starts_with("$SYS/")),
    (r##"["$x/#"]"##, true, |_, topic| topic.starts_with("$x/")),
    (r#"["t/${clientid}"]"#, true, |it, topic| topic.strip_prefix("t/") == Some(it.client_id)),
    (r#"["t/${username}"]"#, false, |it, topic| {
        it.username.is_some() && topic.strip_prefix("t/") == it.username
    }),
    (r#"["${zone}/b"]"#, false, |_, topic| topic == "u/b"),
    (r#"[{eq, "t/b"}]"#, true, |_, topic| topic == "t/b"),
    (r##"[{eq, "#"}]"##, true, |_, topic| topic == "#"),
    (r#"["eq t/+"]"#, true, |_, topic| topic == "t/+"),
];
const TOPICS: [&str; 6] = ["t/a", "t/b", "u/a", "u/b", "$x/a", "$SYS/broker/a"];

/// Whether it allows, and the positions of its fields in the lists above.
type EmqxRule = (bool, usize, usize, usize);

/// EMQX applies the first rule that matches.
fn first_match(
    rules: &[EmqxRule],
    peer: Peer,
    (is_publish, qos): (bool, u8),
    topic: &str,
) -> Option<EmqxRule> {
    rules.iter().copied().find(|&(_, condition, action, filter)| {
        CONDITIONS[condition].2(peer)
            && ACTIONS[action].2(is_publish, qos)
            && FILTERS[filter].2(peer, topic)
    })
}

/// Imports the rules for users who log in by `login`, or else for anonymous clients.
fn credentials(rules: &str, no_match: &str, login: &str) -> Vec<ImportedCredential> {
    let config = format!(
        "authentication = [{{mechanism = password_based, backend = built_in_database, {login}}}]
         authorization {{no_match = {no_match}, sources = [{{type = file, rules = {rules:?}}}]}}"
    );
    let users = table(["a", "b"].map(|name| user(name, &"ab".repeat(32), "salt", "false")));
    let users = if login == "enable = false" { table([]) } else { users };
    let files = [
        ("../META.hocon", &b"version = \"6.3.4\"\nsecurity_profile = hardened"[..]),
        ("../cluster.hocon", config.as_bytes()),
        ("emqx_authn_mnesia", &users),
    ];
    let folder = TempDir::new().unwrap();
    let unexported = Unexported { allow_anonymous: true, allow_all_topics: false };
    emqx::read(&export(folder.path(), &files), 0, unexported).unwrap().credentials
}

/// `None`: the client cannot connect.
fn permissions(credentials: &[ImportedCredential], peer: Peer) -> Option<Permissions> {
    let anonymous =
        if peer.username.is_some() { "(other user names)" } else { "(anonymous clients)" };
    let applies = |it: &&ImportedCredential| match it.username.as_deref() {
        Some(name) => name == anonymous || Some(name) == peer.username,
        None => peer.username.is_some() && it.client_id.as_deref() == Some(peer.client_id),
    };
    let open = ImportedCredential::default();
    let ImportedCredential { publish, subscribe, rules, .. } =
        if credentials.is_empty() { &open } else { credentials.iter().find(applies)? };
    let rules =
        AuthRules { publish: publish.clone(), subscribe: subscribe.clone(), rules: rules.clone() };
    let values = PlaceholderValues { client_id: peer.client_id, username: peer.username, cn: None };
    Some(Permissions::compile(&rules, &values).unwrap())
}

fn compare(rules: &[EmqxRule], allows_rest: bool, peer: Peer, imported: &Permissions, case: &str) {
    let is_exact = rules.iter().all(|it| CONDITIONS[it.1].1 && ACTIONS[it.2].1 && FILTERS[it.3].1);
    for (topic, request) in TOPICS
        .into_iter()
        .flat_map(|it| [(true, 0), (true, 1), (false, 0), (false, 1)].map(|request| (it, request)))
    {
        let before = first_match(rules, peer, request, topic).map_or(allows_rest, |rule| rule.0);
        let after =
            if request.0 { imported.may_publish(topic) } else { imported.may_receive(topic) };
        let may_lose = !is_exact || topic.starts_with('$');
        assert!(after == before || (before && may_lose), "{topic} {request:?} {peer:?} {case}");
    }
    for filter in ["#", "t/+"] {
        let is_refused = first_match(rules, peer, (false, 1), filter).is_some_and(|rule| !rule.0);
        assert!(!(is_refused && imported.may_subscribe(filter)), "{filter} {peer:?} {case}");
    }
}

#[test]
fn random_rules_allow_no_more_than_in_emqx_and_simple_ones_no_less() {
    let mut random = Random::seeded(1);
    for case in 0..450 {
        let rule = |_| {
            let [allows, condition, action, filter] =
                [2, CONDITIONS.len(), ACTIONS.len(), FILTERS.len()]
                    .map(|bound| random.below(bound));
            (allows == 0, condition, action, filter)
        };
        let rules: Vec<EmqxRule> = (0..=case % 5).map(rule).collect();
        let as_text = |&(allows, condition, action, filter): &EmqxRule| {
            let permission = if allows { "allow" } else { "deny" };
            format!(
                "{{{permission}, {}, {}, {}}}. ",
                CONDITIONS[condition].0, ACTIONS[action].0, FILTERS[filter].0
            )
        };
        let text: String = rules.iter().map(as_text).collect();
        let no_match = ["allow", "deny"][case % 2];
        let login =
            ["user_id_type = username", "user_id_type = clientid", "enable = false"][case % 3];
        let credentials = credentials(&text, no_match, login);
        let peers = (0..12).map(|number| Peer {
            username: [None, Some("a"), Some("b")][number % 3],
            client_id: ["a", "b"][number % 2],
            is_local: number >= 6,
        });
        let mut compared = 0;
        for (peer, imported) in peers.filter_map(|it| Some((it, permissions(&credentials, it)?))) {
            compare(
                &rules,
                no_match == "allow",
                peer,
                &imported,
                &format!("{login} {no_match} {text}"),
            );
            compared += 1;
        }
        assert!(compared >= 8, "{login} {text}");
    }
}
