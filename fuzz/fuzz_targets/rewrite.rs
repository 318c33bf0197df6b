//! Reads four lines as a rewrite rule and a filter. The topics that a rewritten subscription
//! delivers must match the filter that the client has requested. The same lines also serve as a rule
//! of EMQX's rule engine and as its configuration, whose translation must not panic.

#![no_main]

use libfuzzer_sys::fuzz_target;
use serde_json::json;
use sluice_migration::{Import, emqx};
use sluice_mqtt::{TopicFilter, check_topic_name, matches};
use sluice_rules::{Client, Kind, Rules};

fuzz_target!(|text: &str| {
    let [source, re, dest, filter] = text.lines().collect::<Vec<_>>()[..] else { return };
    let action = json!({ "function": "republish", "args": { "topic": dest, "payload": re } });
    let rules = json!({ "r": { "sql": source, "actions": [action] } });
    emqx::translate_rules(&json!({ "rule_engine": { "rules": rules } }), &mut Import::default());
    let login = json!({ "mechanism": "password_based", "backend": "http", "body": { re: dest },
        "url": format!("http://h/{source}"), "request_timeout": filter });
    let acl = json!({ "type": "file", "rules": source });
    drop(emqx::translate_config(&format!("authentication={login},authorization.sources=[{acl}]")));
    drop(emqx::translate_config(text));

    let rule = json!({ "action": "all", "source_topic": source, "re": re, "dest_topic": dest });
    let Ok(rules) = Rules::default().with(Kind::Rewrite, vec![rule]) else { return };
    let Ok(filter) = TopicFilter::new(filter) else { return };
    let client = Client { id: "c", username: None, address: None };
    let Ok(Some((new, requested))) = rules.rewrites().filter(&filter, &client) else { return };
    if let Some(topic) = requested.restore(&new.plain().replace('+', "a").replace('#', "b/c")) {
        assert!(check_topic_name(&topic).is_ok() && matches(filter.plain(), &topic));
    }
});
