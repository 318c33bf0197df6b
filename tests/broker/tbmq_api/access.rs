//! Credentials, accounts and blocked clients in TBMQ's format.

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator, PASSWORD};
use sluice_harness::support::{Client, Connect};
use sluice_harness::tokens::answer;

use super::{assert_fields, assert_invalid, column, start_as_tbmq};

const CREDENTIALS: &str = "/api/mqtt/client/credentials";
const BLOCKS: &str = "/api/blockedClient";

fn credential(kind: &str, value: &Value) -> Value {
    json!({ "name": kind, "credentialsType": kind, "credentialsValue": value.to_string() })
}

#[test]
fn a_credential_allows_no_more_than_in_tbmq() {
    let (broker, operator) = start_as_tbmq(operator::setup_basic());
    let user = |name: &str, password: &str| Connect::v5(name).user(name).password(password);
    let rights = |name: &str| {
        let mut client = Client::connect(&broker, &user(name, "pw"));
        [
            client.publish("up/1", "", 1),
            client.publish("down/1", "", 1),
            client.subscribe("down/1", 0),
        ]
    };
    let mut value = json!({ "clientId": null, "userName": "meter", "password": "pw",
        "authRules": { "pubAuthRulePatterns": ["up/.*"], "subAuthRulePatterns": ["down/.*"] } });
    let saved = operator.post(CREDENTIALS, &credential("MQTT_BASIC", &value)).ok();
    assert_eq!(saved["additionalInfo"], json!({ "mqttBasicPasswordIsSet": true }));
    assert_eq!(rights("meter"), [0, 0x87, 0]);

    value["password"] = "".into();
    value["authRules"]["subAuthRulePatterns"] = Value::Null;
    let mut update = credential("MQTT_BASIC", &value);
    update["id"] = saved["id"].clone();
    operator.post(CREDENTIALS, &update).ok();
    assert_eq!(rights("meter"), [0, 0x87, 0x87]);
    assert_eq!(answer(&broker, &user("meter", "wrong")), 0x86);
    operator.delete(&format!("{CREDENTIALS}/{}", saved["id"].as_str().unwrap())).ok();
    assert_eq!(answer(&broker, &user("meter", "pw")), 0x86);

    let columns =
        ["NAME", "USERNAME", "PASSWORD", "PUB_AUTH_RULE_PATTERNS", "SUB_AUTH_RULE_PATTERNS"]
            .map(|name| json!({ "type": name }));
    let mapping =
        json!({ "columns": columns, "delimiter": ",", "authRulesDelimiter": ";", "header": false });
    let import = json!({ "file": "lamp,lamp,pw,.*,", "mapping": mapping });
    assert_eq!(operator.post(&format!("{CREDENTIALS}/bulk_import"), &import).ok()["created"], 1);
    assert_eq!(rights("lamp"), [0, 0, 0x87]);
    operator.post(CREDENTIALS, &operator.get(&format!("{CREDENTIALS}?name=lamp")).ok()).ok();
    assert_eq!(rights("lamp"), [0, 0, 0x87], "sending a response back changes nothing");

    let rules = json!({ "pubAuthRulePatterns": ["up/.*"], "subAuthRulePatterns": [] });
    let mut value = json!({ "certCnPattern": ".* Plant CA", "certCnIsRegex": true,
        "authRulesMapping": { ".*": rules, ".*pump.*": rules } });
    let saved = operator.post(CREDENTIALS, &credential("X_509", &value)).ok();
    let saved: Value = serde_json::from_str(saved["credentialsValue"].as_str().unwrap()).unwrap();
    assert_eq!(saved["authRulesMapping"], json!({ ".*": rules, "pump": rules }));
    let by_cn = "/api/v2/mqtt/client/credentials?certificateCn=plant";
    assert_eq!(column(&operator, by_cn, "name"), ["X_509"]);
    value["clientIdPattern"] = "pump-.*".into();
    assert_invalid(operator.post(CREDENTIALS, &credential("X_509", &value)), "clientIdPattern");
    value["authRulesMapping"] = json!({ "pump|fan": rules });
    assert_invalid(operator.post(CREDENTIALS, &credential("X_509", &value)), "authRulesMapping");
}

#[test]
fn accounts_and_blocks_need_no_dialect() {
    let broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    let account = json!({ "email": "kim@example.org", "password": PASSWORD, "firstName": "Kim" });
    let id = operator.post("/api/admin", &account).ok()["id"].take();
    operator.post("/api/admin", &account).refused(409);
    let kim = Operator::login_as(&broker, "kim@example.org", PASSWORD).get("/api/auth/user").ok();
    assert_fields(&kim, &json!({ "id": id, "email": "kim@example.org", "authority": "SYS_ADMIN" }));
    operator.delete(&format!("/api/admin/{}", id.as_str().unwrap())).ok();
    assert_eq!(
        column(&operator, "/api/admin?pageSize=50&page=0&sortProperty=email", "email"),
        ["admin"]
    );

    for block in [
        json!({ "type": "CLIENT_ID", "clientId": "noisy", "expirationTime": -1 }),
        json!({ "type": "USERNAME", "username": "gone", "clientId": null }),
        json!({ "type": "IP_ADDRESS", "ipAddress": "192.0.2.9", "expirationTime": 1_u64 << 50 }),
        json!({ "type": "REGEX", "pattern": "lab.*", "regexMatchTarget": "BY_CLIENT_ID" }),
        json!({ "type": "REGEX", "pattern": "lab.*", "regexMatchTarget": "BY_USERNAME" }),
    ] {
        assert_eq!(operator.post(BLOCKS, &block).ok()["status"], "ACTIVE");
    }
    operator.post(BLOCKS, &json!({ "type": "CLIENT_ID", "username": "u" })).refused(422);
    operator.delete(&format!("{BLOCKS}?type=REGEX&value=lab.*&regexMatchTarget=BY_CLIENT_ID")).ok();
    let logins = [("noisy", "u"), ("c", "gone"), ("c", "lab1"), ("lab1", "u")];
    let codes = logins.map(|(id, name)| answer(&broker, &Connect::v5(id).user(name)));
    assert_eq!(codes, [0x8A, 0x8A, 0x8A, 0x86]);
    for (query, value) in [
        ("typeList=USERNAME", "gone"),
        ("value=OIS", "noisy"),
        ("regexMatchTargetList=BY_USERNAME", "lab.*"),
        ("startTime=1", "192.0.2.9"),
    ] {
        assert_eq!(column(&operator, &format!("{BLOCKS}/v2?{query}"), "value"), [value]);
    }

    let found = |query: &str| {
        column(&operator, &format!("/api/unauthorized/client/v2?{query}"), "clientId")
    };
    assert_eq!(found("clientId=lab&ipAddress=127.&username=u&tlsUsedList=false"), ["lab1"]);
    for query in [
        "clientId=x",
        "ipAddress=x",
        "username=x",
        "reason=xx",
        "tlsUsedList=true",
        "passwordProvidedList=true",
        "endTime=1",
    ] {
        assert!(found(query).is_empty(), "{query}");
    }
}
