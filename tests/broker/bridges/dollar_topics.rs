//! PAR-9: topics such as `$aws/…` pass, but no wildcard gives access to them.

use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Broker, Client, Connect};

use super::setup::Site;

#[test]
fn topic_rules_decide_about_all_but_the_reserved_prefixes() {
    let broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    let rule = |action, filter| json!([{"action": action, "filter": filter}]);
    for (name, rules, code) in [
        ("named", json!({"rules": rule("allow", "$aws/#")}), 0),
        ("wildcard", json!({"rules": rule("allow", "#")}), 0x87),
        ("reader", json!({"rules": rule("deny", "#"), "pubAuthRulePatterns": [".*"]}), 0x87),
        ("all", json!({"pubAuthRulePatterns": [".*"]}), 0),
    ] {
        operator.credential(name, &json!({"userName": name, "password": "p", "authRules": rules}));
        let mut client = Client::connect(&broker, &Connect::v5(name).user(name).password("p"));
        assert_eq!(client.publish("$aws/a", "", 1), code, "{name}");
        let query =
            json!({"clientId": name, "username": name, "operation": "PUBLISH", "topic": "$aws/a"});
        assert_eq!(operator.post("/api/access-check", &query).ok()["allowed"], code == 0, "{name}");
    }
    let mut client = Client::connect(&broker, &Connect::v5("c").user("all").password("p"));
    for root in "SYS share queue delayed s stream sparkplug integration CONTROL".split(' ') {
        for topic in [format!("${root}"), format!("${root}/a/b"), format!("$delayed/1/${root}/a")] {
            assert_eq!(client.publish(&topic, "", 1), 0x90, "{topic}");
        }
    }
}

#[test]
fn removing_a_prefix_does_not_lead_to_a_dollar_topic() {
    let other = Broker::start();
    let mut remote = Client::connect(&other, &Connect::v5("remote"));
    remote.retain("site/$aws/a", "1");
    let mut site = Site::start();
    let topics = json!([{"pattern": "#", "direction": "in", "remotePrefix": "site/"}]);
    site.bridge(other.address().port(), json!({"topics": topics}));
    site.broker.await_dropped("Processing give up", 1);
}
