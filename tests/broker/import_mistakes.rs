//! Like `access_mistakes`, for the data of other brokers. These tests call the readers directly,
//! because each damaged file would need its own import and its own broker.

use serde_json::{Value, json};
use sluice_harness::support::Random;
use sluice_migration::{Import, mosquitto, tbmq};
use sluice_security::{AuthRules, Permissions, PlaceholderValues};

use crate::access_mistakes::{COMBINATIONS, mistakes};

/// Returns the restrictions that the import lacks.
fn excess_access(import: &Import) -> Vec<&'static str> {
    let is_open = |(key, value): &(String, String)| key.ends_with("anonymous") && value == "true";
    let mut checks = vec![("anonymous", import.settings.iter().any(is_open))];
    for user in &import.credentials {
        // An import stores an empty list as no list.
        let [publish, subscribe] = [&user.publish, &user.subscribe]
            .map(|list| list.clone().filter(|list| !list.is_empty()));
        let rules = AuthRules { publish, subscribe, rules: user.rules.clone() };
        let values = PlaceholderValues { client_id: "c", username: Some("u"), cn: None };
        let permissions = Permissions::compile(&rules, &values).unwrap();
        checks.extend([
            ("password", user.password.is_none()),
            ("userName", user.username.is_none()),
            ("clientId", user.client_id.is_none()),
            ("publish", permissions.may_publish("other") || permissions.may_publish("mine/secret")),
            ("subscribe", permissions.may_receive("mine/x")),
        ]);
    }
    checks.into_iter().filter_map(|(name, is_missing)| is_missing.then_some(name)).collect()
}

struct EmptyTbmq;

impl sluice_migration::live::RestApi for EmptyTbmq {
    fn get(&mut self, _path: &str) -> Result<Option<Value>, String> {
        Ok(None)
    }
}

#[test]
fn a_mistake_in_a_credential_of_tbmq_never_widens_access() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let read = |mut row: Value| {
        row["credentials_value"] = row["credentials_value"].to_string().into();
        std::fs::write(&file, row.to_string()).unwrap();
        tbmq::read(&mut EmptyTbmq, Some(file.path()), 0)
    };
    let rules = json!({ "pubAuthRulePatterns": ["mine/x"], "subAuthRulePatterns": ["in/.*"] });
    let value = json!({ "userName": "u", "clientId": "c", "password": "$2a$", "authRules": rules });
    let valid = json!({ "name": "n", "client_type": "DEVICE", "credentials_type": "MQTT_BASIC",
        "credentials_value": value });
    assert_eq!(read(valid.clone()).unwrap().credentials.len(), 1);
    for row in mistakes(&valid, &json!(7)) {
        for excess in read(row.clone()).iter().flat_map(excess_access) {
            // TBMQ itself writes these values for a field that is not set.
            let is_unset = |value: &Value| value.is_null() || (value == "" && excess != "password");
            assert!(row["credentials_value"].get(excess).is_some_and(is_unset), "{excess}: {row}");
        }
    }
}

/// All copies in which a line ends early, has a wrong separator, or lacks a letter of a keyword.
fn damaged_lines(line: &str) -> Vec<String> {
    let mut damaged = Vec::from(["=", ": ", "\t"].map(|wrong| line.replacen([' ', ':'], wrong, 1)));
    for (position, _) in line.match_indices([' ', ':']) {
        let (before, after) = (&line[..position], &line[position + 1..]);
        damaged.extend([before.into(), line[..=position].into(), format!("{before}\n{after}")]);
    }
    let keywords = &line[..line.rfind(' ').unwrap_or(0)];
    let letters = keywords.match_indices(char::is_alphabetic);
    damaged
        .extend(letters.map(|(position, _)| [&line[..position], &line[position + 1..]].concat()));
    damaged
}

#[test]
fn a_mistake_in_a_file_of_mosquitto_never_widens_access() {
    const LINES: [(&str, &str); 10] = [
        ("conf", "listener 1883"),
        ("conf", "allow_anonymous false"),
        ("conf", "password_file @/passwd"),
        ("conf", "acl_file @/acl"),
        ("passwd", "u:$6$x$y"),
        ("acl", "user u"),
        ("acl", "topic deny mine/secret"),
        ("acl", "topic write mine/#"),
        ("acl", "user root"),
        ("acl", "topic readwrite #"),
    ];
    let folder = tempfile::tempdir().unwrap();
    let read = |changes: &[&(usize, String)]| {
        let mut lines = LINES;
        for (index, line) in changes {
            lines[*index].1 = line;
        }
        for file in lines.chunk_by(|one, next| one.0 == next.0) {
            let text = file.iter().map(|(_, line)| *line).collect::<Vec<_>>().join("\n");
            let text = text.replace('@', folder.path().to_str().unwrap());
            std::fs::write(folder.path().join(file[0].0), text).unwrap();
        }
        mosquitto::read(&folder.path().join("conf"), 0)
    };
    // Mosquitto does not tie a user to a client ID.
    assert_eq!(excess_access(&read(&[]).unwrap()), ["clientId"]);
    let damage = |index: usize| std::iter::repeat(index).zip(damaged_lines(LINES[index].1));
    let single: Vec<_> = (0..LINES.len()).flat_map(damage).collect();
    let mut random = Random::seeded(1);
    let pairs = (0..COMBINATIONS).map(|_| vec![random.pick(&single), random.pick(&single)]);
    for changes in single.iter().map(|change| vec![change]).chain(pairs) {
        for excess in read(&changes).iter().flat_map(excess_access) {
            assert_eq!(excess, "clientId", "{changes:?}");
        }
    }
}
