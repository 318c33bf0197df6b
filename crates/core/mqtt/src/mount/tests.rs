use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

use super::{Mount, TenantName, tenant_of_client, tenant_of_group, tenant_of_topic};
use crate::sparkplug::birth_topic;
use crate::topic::{TopicError, TopicFilter, is_client_event, is_reserved, matches};

/// One name is the start of the other, and both occur in topics.
const TENANTS: [&str; 2] = ["a", "ab"];
const LEVELS: &[&str] = &["", "a", "ab", "é", "$SYS", "$tenant", "$delayed"];
const FRONTS: &[&str] =
    &["", "$share/g/", "$share/$tenant:ab:g/", "$queue/", "$s/0/", "$stream/a/", "$share/g/$s/0/"];

fn tenant(name: &str) -> Mount {
    Mount::tenant(&TenantName::new(name).expect("a valid name"))
}

fn site() -> Mount {
    Mount::prefix("a/ab/").expect("a valid prefix")
}

fn filter(text: &str) -> TopicFilter {
    TopicFilter::new(text).expect("a valid filter")
}

fn joined(level: impl Strategy<Value = &'static str>) -> impl Strategy<Value = String> {
    let texts = prop::collection::vec(level, 1..5).prop_map(|levels| levels.join("/"));
    texts.prop_filter("invalid", |text| TopicFilter::new(text).is_ok())
}

fn topics() -> impl Strategy<Value = String> {
    joined(select(LEVELS))
}

fn filters() -> impl Strategy<Value = String> {
    joined(prop_oneof![select(LEVELS), Just("+"), Just("#")])
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::with_cases(2000)
    })]

    #[test]
    fn names_come_back_unchanged(name in topics(), front in select(FRONTS), rest in filters()) {
        let own = filter(&format!("{front}{rest}"));
        for mount in [tenant("a"), site(), Mount::default()] {
            let (topic, id) = (mount.topic(&name)?, mount.client_id(&name));
            prop_assert_eq!(mount.own_topic(&topic), Some(&*name));
            prop_assert_eq!(mount.own_client_id(id.as_str()), Some(&*name));
            prop_assert_eq!(mount.own_filter(&mount.filter(&own)?), Some(own.expanded()?));
        }
    }

    #[test]
    fn a_topic_is_own_only_if_the_tenant_could_have_published_it(global in topics()) {
        let mount = tenant("a");
        let own = mount.own_topic(&global);
        prop_assert_eq!(own.is_some(), tenant_of_topic(&global) == Some("a"));
        if let Some(own) = own {
            prop_assert_eq!(mount.topic(own)?, &*global);
            prop_assert!(mount.all_topics().iter().any(|all| matches(all, &global)));
        }
    }

    #[test]
    fn matching_is_preserved(topic in topics(), own in filters()) {
        let prefix = (!topic.starts_with('$')).then(site);
        for mount in prefix.into_iter().chain([tenant("a")]) {
            let global = mount.filter(&filter(&own))?;
            prop_assert_eq!(matches(global.plain(), &mount.topic(&topic)?), matches(&own, &topic));
        }
    }

    #[test]
    fn two_tenants_never_meet(name in topics(), front in select(FRONTS), rest in filters()) {
        let [a, b] = TENANTS.map(tenant);
        for (one, other) in [(&a, &b), (&b, &a)] {
            let global = one.filter(&filter(&format!("{front}{rest}")))?;
            let (topic, id) = (other.topic(&name)?, other.client_id(&name));
            prop_assert!(!matches(global.plain(), &topic));
            prop_assert_eq!(other.own_filter(&global), None);
            prop_assert_eq!(one.own_topic(&topic), None);
            prop_assert_eq!(one.own_client_id(id.as_str()), None);
            prop_assert_eq!(tenant_of_client(id.as_str()), other.tenant_name());
            let owner = one.tenant_name().filter(|_| global.is_shared());
            prop_assert_eq!(tenant_of_group(global.as_str()), owner);
        }
    }
}

#[test]
fn global_names_keep_their_stored_form() {
    let acme = tenant("acme");
    for (own, global) in [
        ("#", "acme/#"),
        ("$SYS/#", "$tenant/acme/$SYS/#"),
        ("$queue/+", "$share/$tenant:acme:$queue/acme/+"),
        ("$s/0/a", "$s/0/acme/a"),
        ("$stream/all", "$stream/all"),
    ] {
        assert_eq!(acme.filter(&filter(own)), Ok(filter(global)));
    }
    assert_eq!(acme.client_id("c").as_str(), "$tenant/acme/c");
    assert_eq!(site().filter(&filter("$share/g/$aws")), Ok(filter("$share/g/a/ab/$aws")));
}

#[test]
fn the_brokers_topics_in_a_tenant_keep_their_meaning() {
    let birth = "acme/spBv1.0/g/NBIRTH/n";
    let certificate = tenant("acme").certificate_topic(birth).expect("a birth");
    assert_eq!(birth_topic(&certificate).as_deref(), Some(birth));
    assert!(is_reserved(&certificate) && !is_reserved("$tenant/acme/$aws/x"));
    assert!(!is_reserved("$tenant/acme/$SYS/broker/connection/b/state"));
    assert!(is_client_event("$tenant/acme/$SYS/brokers/n/clients/c/connected"));
}

#[test]
fn invalid_names_are_refused() {
    for name in ["", "-a", "$a", "a/b", "a:b", "a+", "é", &"a".repeat(65)] {
        assert!(TenantName::new(name).is_err(), "{name}");
    }
    for prefix in ["", "$SYS/", "a/+/", "#", "a\0"] {
        assert!(Mount::prefix(prefix).is_err(), "{prefix}");
    }
    assert!(tenant("a").topic(&"x".repeat(65_533)).is_ok());
    assert_eq!(tenant("a").topic(&"x".repeat(65_534)), Err(TopicError::TooLong));
}
