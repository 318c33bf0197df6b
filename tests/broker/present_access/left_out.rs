//! Every way to define a credential denies what it leaves out.

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator};
use sluice_harness::programs::text;
use sluice_harness::support::Broker;

use super::{CredentialsFile, allow, reload};
use crate::access_mistakes::{CREDENTIALS, try_connect};
use crate::check_config::check_file;
use crate::ctl_command::Ctl;

/// Whether the user may publish to `mine`, publish to `other`, and subscribe to `#`.
#[track_caller]
fn access(broker: &Broker, user: &str) -> [bool; 3] {
    let mut client = try_connect(broker, user, user, "pw").expect("the user is admitted");
    let codes =
        [client.publish("mine", "m", 1), client.publish("other", "m", 1), client.subscribe("#", 0)];
    client.disconnect();
    codes.map(|code| code < 0x80)
}

const ALL: [bool; 3] = [true; 3];
const ONLY_MINE: [bool; 3] = [true, false, false];
const NOTHING: [bool; 3] = [false; 3];

fn login(user: &str, rules: Option<Value>) -> Value {
    let mut value = json!({ "userName": user, "password": "pw" });
    rules.into_iter().for_each(|rules| value["authRules"] = rules);
    value
}

fn import(operator: &Operator, file: &str) -> Value {
    operator.post(&format!("{CREDENTIALS}/bulk_import"), &json!({ "file": file })).ok()
}

#[test]
fn any_rule_denies_the_rest_and_removing_the_last_one_opens_nothing() {
    let only_publish = || Some(json!({ "pubAuthRulePatterns": ["mine"] }));
    let file = CredentialsFile::new(&[login("file", only_publish()), login("open-file", None)]);
    let broker = file.add_to(operator::setup_basic()).start();
    let (operator, ctl) = (Operator::login(&broker), Ctl::new(&broker));
    ctl.log_in();
    let id = operator.credential("api", &login("api", only_publish()));
    let with_null = json!({ "pubAuthRulePatterns": ["mine"], "subAuthRulePatterns": null });
    operator.credential("null", &login("null", Some(with_null)));
    operator.credential("open-api", &login("open-api", None));
    ctl.run(&[
        "credentials",
        "create",
        "ctl",
        "--username",
        "ctl",
        "--password",
        "pw",
        "--publish",
        "mine",
    ]);
    import(&operator, "username,password,pub_auth_rule_patterns\ncsv,pw,mine\nempty-csv,pw,");
    import(&operator, "username,password\nopen-csv,pw");
    let folder = tempfile::tempdir().unwrap();
    let apply = |rules: &str| {
        let entry =
            format!("credentials:\n- {{name: git, userName: git, hasPassword: false{rules}}}");
        std::fs::write(folder.path().join("a.yaml"), entry).unwrap();
        for command in ["apply", "diff"] {
            ctl.run(&[command, folder.path().to_str().unwrap()]);
        }
    };
    apply(", authRules: {pubAuthRulePatterns: [mine]}");
    for user in ["file", "api", "null", "ctl", "csv", "git"] {
        assert_eq!(access(&broker, user), ONLY_MINE, "{user}");
    }
    for user in ["open-file", "open-api", "open-csv"] {
        assert_eq!(access(&broker, user), ALL, "{user}");
    }

    file.write(&[login("file", None)]);
    reload(&operator);
    operator.change_credential(&id, "api", &login("api", None));
    import(&operator, "username,pub_auth_rule_patterns,sub_auth_rule_patterns\ncsv,,");
    apply("");
    for user in ["file", "api", "csv", "git", "empty-csv"] {
        assert_eq!(access(&broker, user), NOTHING, "{user}");
    }
    operator.change_credential(&id, "api", &login("api", Some(allow("#"))));
    assert_eq!(access(&broker, "api"), ALL);
}

#[test]
fn a_login_without_a_password_must_be_asked_for() {
    let file = CredentialsFile::new(&[login("file", None)]);
    let broker = file.add_to(operator::setup_basic()).allow_log("cannot reload").start();
    let (operator, ctl) = (Operator::login(&broker), Ctl::new(&broker));
    ctl.log_in();
    let id = operator.credential("known", &login("known", None));
    let in_tbmq_format =
        json!({ "userName": "new", "clientId": null, "password": null, "authRules": allow("#") });
    for mut body in [
        json!({ "name": "new", "credentialsValue": { "userName": "new" } }),
        json!({ "name": "new", "credentialsValue": in_tbmq_format.to_string() }),
        json!({ "id": id, "name": "known", "credentialsValue": { "userName": "known", "password": "" } }),
    ] {
        operator.post(CREDENTIALS, &body).refused(400);
        body["hasPassword"] = false.into();
        let saved = operator.post(CREDENTIALS, &body).ok();
        assert!(try_connect(&broker, "c", body["name"].as_str().unwrap(), "made up").is_some());
        super::delete(&operator, saved["id"].as_str().unwrap());
    }

    let csv = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&csv, "username\ncsv\n").unwrap();
    let command = ["credentials", "import", csv.path().to_str().unwrap()];
    assert!(text(&ctl.run_with(&command, "")).contains("Line 2: there is no password"));
    assert!(try_connect(&broker, "csv", "csv", "made up").is_none());
    ctl.run(&[&command[..], &["--no-password"]].concat());
    assert!(try_connect(&broker, "csv", "csv", "made up").is_some());

    for user in ["file", "stranger"] {
        file.write(&[json!({ "userName": user })]);
        let report = operator.post("/api/reload", &json!({})).body.to_string();
        assert!(report.contains("hasPassword: false"), "{report}");
        assert!(try_connect(&broker, user, user, "made up").is_none());
    }
    assert!(check_file("credentials: [{userName: a}]").unwrap_err().contains("hasPassword: false"));
    file.write(&[json!({ "userName": "file", "hasPassword": false })]);
    reload(&operator);
    assert!(try_connect(&broker, "file", "file", "made up").is_some());
}

#[test]
fn a_reference_never_becomes_the_secret() {
    let entry = |user, password| json!({ "userName": user, "password": password });
    let file = CredentialsFile::new(&[
        entry("whole", "${SENSOR}"),
        entry("part", "${SENSOR}-7"),
        entry("odd", "a${b"),
    ]);
    let broker = file.add_to(operator::setup_basic()).env("SENSOR", "pw").start();
    let admits = |user, password| try_connect(&broker, user, user, password).is_some();
    assert!(admits("whole", "pw") && admits("part", "pw-7") && admits("odd", "a${b"));
    assert!(!admits("whole", "${SENSOR}") && !admits("part", "${SENSOR}-7"));
    for password in ["${UNSET}", "${UNSET:}", "$${ESCAPED}"] {
        let error = check_file(&format!("credentials: [{{userName: a, password: '{password}'}}]"));
        assert!(error.unwrap_err().contains("password"), "{password}");
    }

    let operator = Operator::login(&broker);
    let reference = "${A_VARIABLE_THAT_NOTHING_HAS_REPLACED}";
    let id = operator.credential("known", &login("known", None));
    let scram = json!({ "userName": "u", "password": reference, "algorithm": "SHA-256" });
    let http = |credentials| {
        json!({ "name": "i", "type": "HTTP", "configuration": { "topicFilters": ["t"],
        "clientConfiguration": { "restEndpointUrl": "http://127.0.0.1:9/", "credentials": credentials } } })
    };
    for (path, body) in [
        (CREDENTIALS.into(), json!({ "name": "n", "credentialsValue": entry("u", reference) })),
        (
            CREDENTIALS.into(),
            json!({ "name": "n", "credentialsType": "SCRAM", "credentialsValue": scram }),
        ),
        (
            format!("{CREDENTIALS}/{id}"),
            json!({ "currentPassword": "pw", "newPassword": reference }),
        ),
        (
            format!("{CREDENTIALS}/bulk_import"),
            json!({ "file": format!("username,password\nu,{reference}") }),
        ),
        (
            "/api/admin".into(),
            json!({ "username": "ann", "password": reference, "role": "VIEWER" }),
        ),
        (sluice_harness::tokens::PROVIDER.into(), sluice_harness::tokens::jwt_provider(reference)),
        (
            "/api/integration?check=false".into(),
            http(json!({ "type": "basic", "username": "u", "password": reference })),
        ),
    ] {
        let response = operator.post(&path, &body);
        assert!(response.text.contains("contains a reference"), "{path}: {}", response.text);
    }
}
