//! Checks that topic rules match the same topics as MQTT filters do, and tests special cases.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use proptest::prelude::*;
use sluice_mqtt::{TopicFilter, matches};
use sluice_storage_testing::memory::{Memory, MemoryConfig};

use super::permissions::{Action, AuthRules, Operation, Permissions, PlaceholderValues, Rule};
use crate::{Basic, ClientType, Config, CredentialDraft, CredentialValue, Security};

const CLIENT: PlaceholderValues<'static> =
    PlaceholderValues { client_id: "c1", username: Some("u"), cn: None };

fn rule(action: Action, filter: &str) -> Rule {
    Rule { action, operation: Operation::All, filter: filter.into() }
}

fn permissions_from(rules: Vec<Rule>) -> Permissions {
    let rules = AuthRules { rules: Some(rules), ..AuthRules::default() };
    assert_eq!(rules.invalid_reason(), None);
    Permissions::compile(&rules, &CLIENT).expect("the rules are valid")
}

#[test]
fn the_first_matching_rule_decides() {
    let permissions = permissions_from(vec![
        rule(Action::Deny, "a/secret/#"),
        rule(Action::Allow, "a/#"),
        rule(Action::Deny, "#"),
        rule(Action::Allow, "b"),
    ]);
    assert!(permissions.may_publish("a") && permissions.may_publish("a/b"));
    assert!(!permissions.may_publish("a/secret") && !permissions.may_publish("b"));
    assert!(permissions.may_subscribe("a/#"), "denied topics are filtered on delivery");
    assert!(!permissions.may_subscribe("#") && !permissions.may_subscribe("+/b"));
    assert!(!permissions.may_receive("a/secret/x") && permissions.may_receive("a/x"));
}

/// ACL-5: an unusable value allows nothing, denies at least what its plain text would, and leaves the
/// other rules alone. Long lists have an index of their own.
#[test]
fn an_unusable_value_affects_only_its_rules_and_never_widens_access() {
    let values = ["a/b", "+", "#", "a+", "", "/", "+/#", "a/${cn}"];
    for (value, padding) in values.into_iter().flat_map(|value| [(value, 0), (value, 40)]) {
        for name in ["${clientId}", "${username}", "${cn}"] {
            let client =
                PlaceholderValues { client_id: value, username: Some(value), cn: Some(value) };
            let mut rules = vec![rule(Action::Allow, "padding"); padding];
            rules.extend([
                rule(Action::Allow, &format!("own/{name}/#")),
                rule(Action::Deny, &format!("all/x-{name}/key")),
                rule(Action::Allow, "all/#"),
            ]);
            let list = Some(vec![format!("pattern/{name}.*"), "plain".into()]);
            let rules = AuthRules { publish: list.clone(), subscribe: list, rules: Some(rules) };
            let permissions =
                Permissions::compile(&rules, &client).expect("the client may connect");
            let allows =
                |topic: &str| permissions.may_publish(topic) || permissions.may_subscribe(topic);
            for text in [value, "other"] {
                assert!(
                    !allows(&format!("own/{text}/t")) && !allows(&format!("pattern/{text}")),
                    "{value}"
                );
            }
            assert!(!allows(&format!("all/x-{}/key", value.replace(['+', '#'], "y"))), "{value}");
            assert!(allows("all/other") && allows("plain"), "{value}");
        }
    }
}

/// ACL-5
#[test]
fn placeholder_values_are_plain_text() {
    let rules = |filter: &str| AuthRules {
        rules: Some(vec![rule(Action::Allow, filter)]),
        ..AuthRules::default()
    };
    let permissions = Permissions::compile(&rules("dev/x-${clientId}-${username}/+"), &CLIENT);
    let permissions = permissions.expect("the rules are valid");
    assert!(permissions.may_publish("dev/x-c1-u/t") && !permissions.may_publish("dev/x-c2-u/t"));
    let list = AuthRules { publish: Some(vec!["${clientId}/.".into()]), ..AuthRules::default() };
    let values = PlaceholderValues { client_id: "a.c", ..CLIENT };
    let permissions = Permissions::compile(&list, &values).expect("the rules are valid");
    assert!(permissions.may_publish("a.c/x") && !permissions.may_publish("abc/x"));
}

#[test]
fn an_escaped_dot_is_plain_text_in_an_expression_that_looks_like_a_filter() {
    let compile = |text: &str| {
        let rules = AuthRules { subscribe: Some(vec![text.into()]), ..AuthRules::default() };
        Permissions::compile(&rules, &CLIENT).expect("the rules are valid")
    };
    for text in [r"spBv1\.0/#", r"spBv1\.0/\+/${clientId}"] {
        let permissions = compile(text);
        assert!(permissions.may_subscribe("spBv1.0/+/c1"), "{text}");
        assert!(permissions.may_receive("spBv1.0/a/c1"), "{text}");
        assert!(!permissions.may_receive("spBv1x0/a/c1"), "{text}");
    }
    for text in ["a.b/#", r"a\.b/./#", r"a\\.b/#", r"a\.+/#", r"a\.*/#", r"a\.b"] {
        assert_eq!(crate::as_filter(text), None, "{text}");
    }
}

/// Compiling regular expressions is slow, so it must not block a thread that serves clients.
#[tokio::test]
async fn regular_expressions_of_a_new_credential_are_compiled_on_another_thread() {
    let expressions = (0..128).map(|number| format!(r"\w{{20}}x{number}")).collect();
    let rules = AuthRules { publish: Some(expressions), ..AuthRules::default() };
    let draft = CredentialDraft {
        realm: None,
        tenancy: None,
        id: None,
        name: "n".into(),
        client_type: ClientType::default(),
        value: CredentialValue::Basic(Basic::new(None, Some("u".into()), rules)),
        password: None,
    };
    let storage = Memory::new(MemoryConfig::default());
    let security = Security::new(Config::default(), storage.stores().tables);
    let mut saved = pin!(security.credential_editor.save(None, draft));
    let is_pending = poll_fn(|context| Poll::Ready(saved.as_mut().poll(context).is_pending()));
    assert!(is_pending.await);
    let error = saved.await.expect_err("the expressions are too large");
    assert!(error.to_string().contains("too large"), "{error}");
}

/// SYS-3
#[test]
fn client_events_need_a_rule_that_names_sys() {
    const EVENT: &str = "$SYS/brokers/n/clients/c2/connected";
    let expression =
        |text: &str| AuthRules { subscribe: Some(vec![text.into()]), ..AuthRules::default() };
    let filter = |filter: &str| AuthRules {
        rules: Some(vec![rule(Action::Allow, filter)]),
        ..AuthRules::default()
    };
    let cases = [
        (AuthRules::default(), false),
        (expression(".*"), false),
        (expression(r"\$SYS/.*"), true),
        (expression("${clientId}/.*"), false),
        (filter("#"), false),
        (filter("$SYS/#"), true),
        (filter("$SYS/broker/#"), false),
        (filter("${clientId}/#"), false),
    ];
    for (rules, is_allowed) in cases {
        let values = PlaceholderValues { client_id: "$SYS", ..CLIENT };
        let permissions = Permissions::compile(&rules, &values).expect("the rules are valid");
        assert_eq!(permissions.may_receive(EVENT), is_allowed, "{rules:?}");
        assert_eq!(permissions.may_subscribe("$SYS/brokers/#"), is_allowed, "{rules:?}");
    }
    let own_filter = filter("$SYS/brokers/+/clients/${clientId}/#");
    let permissions = Permissions::compile(&own_filter, &CLIENT).expect("the rules are valid");
    assert!(
        permissions.may_receive("$SYS/brokers/n/clients/c1/connected")
            && !permissions.may_receive(EVENT)
    );
}

#[test]
fn each_operation_has_its_own_rules() {
    let rules = AuthRules {
        publish: Some(vec!["out/.*".into()]),
        rules: Some(vec![Rule {
            action: Action::Allow,
            operation: Operation::Subscribe,
            filter: "in/#".into(),
        }]),
        ..AuthRules::default()
    };
    let permissions = Permissions::compile(&rules, &CLIENT).expect("the rules are valid");
    assert!(permissions.may_publish("out/x") && !permissions.may_publish("in/x"));
    assert!(permissions.may_subscribe("in/+") && !permissions.may_subscribe("out/x"));
    let unrestricted = Permissions::default();
    assert!(
        !unrestricted.restricts_publish()
            && unrestricted.may_publish("x")
            && unrestricted.may_subscribe("#")
    );
}

fn level() -> impl Strategy<Value = String> {
    prop_oneof![Just("a"), Just("b"), Just(""), Just("$s"), Just("+")].prop_map(str::to_owned)
}

fn filter() -> impl Strategy<Value = String> {
    (prop::collection::vec(level(), 1..4), any::<bool>()).prop_map(|(mut levels, add_hash)| {
        if add_hash {
            levels.push("#".to_owned());
        }
        levels.join("/")
    })
}

fn topic() -> impl Strategy<Value = String> {
    prop::collection::vec(prop_oneof![Just("a"), Just("b"), Just(""), Just("$s")], 1..5)
        .prop_map(|levels| levels.join("/"))
}

proptest! {
    /// A rule's filter has the same meaning as in MQTT. With a single allow rule, an allowed
    /// subscription never matches a topic that the client may not receive.
    #[test]
    fn a_rule_is_an_mqtt_filter(allowed in filter(), requested in filter(), topic in topic()) {
        prop_assume!(TopicFilter::new(&allowed).is_ok() && TopicFilter::new(&requested).is_ok());
        prop_assume!(!topic.is_empty());
        let permissions = permissions_from(vec![rule(Action::Allow, &allowed)]);
        prop_assert_eq!(permissions.may_receive(&topic), matches(&allowed, &topic));
        if permissions.may_subscribe(&requested) && matches(&requested, &topic) {
            prop_assert!(
                permissions.may_receive(&topic),
                "{} allows a subscription to {}, but not {}",
                allowed,
                requested,
                topic
            );
        }
    }
}

/// The rules of a second device, which differ from those of the first in the device's name.
#[test]
fn the_rules_of_a_connection_take_less_than_one_kib() {
    let compile = |text: &str, client_id: &str| {
        let text = text.replace("NAME", client_id);
        let list = Some(vec![text.clone()]);
        let ordered = ["up/${clientId}/#", "down/+/x"].map(|filter| rule(Action::Allow, filter));
        let rules =
            AuthRules { publish: list.clone(), subscribe: list, rules: Some(ordered.into()) };
        Box::new(Permissions::compile(&rules, &PlaceholderValues { client_id, ..CLIENT }).unwrap())
    };
    for text in [
        "meters/NAME",
        "meters/+/${clientId}/+",
        ".*[+#].*",
        "^meters/NAME/.*$",
        "meters/${clientId}/.*",
        ".*/${clientId}",
        r"(up|down)/\w+/${clientId}/.+",
        "up/NAME/.*|down/NAME/.*",
    ] {
        let _first = compile(text, "meter-1");
        let mut second = None;
        let memory = allocation_counter::measure(|| second = Some(compile(text, "meter-2")));
        assert!(memory.bytes_current < 1024, "{text}: {memory:?}");
    }
}

#[test]
fn clients_share_a_long_list_even_if_it_has_placeholders() {
    let rules = (0..5000).map(|number| rule(Action::Allow, &format!("${{clientId}}/{number}")));
    let rules = AuthRules { rules: Some(rules.collect()), ..AuthRules::default() };
    let compile =
        |client_id| Permissions::compile(&rules, &PlaceholderValues { client_id, ..CLIENT });
    let _first = compile("one").unwrap();
    let mut second = None;
    let memory = allocation_counter::measure(|| second = compile("two").ok());
    assert!(memory.bytes_current < 1024, "{memory:?}");
    assert!(second.is_some_and(|two| two.may_publish("two/7") && !two.may_publish("one/7")));
    assert!(!compile("a/b").unwrap().may_publish("a/b/7"));
}

#[test]
fn a_filter_in_a_csv_file_allows_the_same_as_an_ordered_rule() {
    for name in ["a", "spBv1.0", "$SYS", "hall (north)", "a[", "*", "1.${clientId}"] {
        let shapes = ["N/#", "+/N", "N/+/x", "+/+/N/#", "N/+"];
        let probes = ["N", "N/", "N/y/x", "y/N", "$y/N", "/N", "y/z/N/x", "#", "Nx/y", "spBv1x0/y"];
        for filter in shapes.map(|shape| shape.replace('N', name)) {
            let subscribe = Some(crate::expressions_for(&filter));
            let rules = AuthRules { subscribe, ..AuthRules::default() };
            assert_eq!(rules.invalid_reason(), None);
            let actual = Permissions::compile(&rules, &CLIENT).unwrap();
            let expected = permissions_from(vec![rule(Action::Allow, &filter)]);
            for probe in shapes.iter().chain(&probes) {
                let probe = probe.replace('N', name).replace("${clientId}", "c1");
                let is_allowed = expected.may_subscribe(&probe);
                assert_eq!(actual.may_subscribe(&probe), is_allowed, "{rules:?}: {probe}");
            }
        }
    }
    for expression in ["a/.*", "a/[0-9]+", "(a|b)/c", r"a\.b/#", "a/+/b", "a.b"] {
        assert_eq!(crate::expressions_for(expression), [expression]);
    }
}
