//! Rules that read from another broker. `tests/cluster/kafka_source` has those that read from Kafka.

use sluice_harness::support::{Client, Connect, Start};

use super::targets::with_rule;
use super::{Moved, dry_run, login, stops};

#[test]
fn a_source_publishes_what_its_rule_and_its_local_topic_did() {
    let other = Start::new().start();
    let sources = format!(
        r#"connectors.mqtt.c.server = "127.0.0.1:{}"
        sources.mqtt.s {{connector = c, parameters {{topic = "down/+", qos = 1}}}}
        sources.mqtt.old {{connector = c, parameters {{topic = raw
          local {{topic = "in/${{topic}}", payload = "${{payload}}"}}}}}}"#,
        other.address().port()
    );
    let sql = r#"SELECT payload.n AS n, topic, qos, retain FROM "$bridges/mqtt:s" WHERE n > 1"#;
    let action = r#"{function = republish, args {topic = "in/${topic}", payload = "n=${n}"}}"#;
    let mut far = Client::connect(&other, &Connect::v5("far"));
    far.retain("down/skipped", r#"{"n":1}"#);
    far.retain("down/a", r#"{"n":2}"#);
    far.retain("raw", [0xFF, 0]);
    let Moved { broker, report, .. } = &Moved::from(&with_rule(sql, action, &sources), &[]);
    assert!(!stops(report).contains("source") && !stops(report).contains("rule r"), "{report}");
    let mut root = Client::connect(broker, &login("root"));
    root.subscribe("in/down/+", 1);
    let message = root.recv_and_ack();
    assert_eq!((&*message.topic(), &*message.payload(), message.qos), ("in/down/a", "n=2", 1));
    root.unsubscribe(&[b"in/down/+"]);
    root.subscribe("in/raw", 1);
    assert_eq!(root.recv_and_ack().payload, [0xFF, 0]);
}

#[test]
fn the_report_names_what_a_source_cannot_do() {
    let rest = r#"connectors.mqtt.c.server = "127.0.0.1:1", connectors.http.c.url = "http://127.0.0.1:1"
        sources.mqtt.s {connector = c, parameters.topic = "$share/g/a"}, actions.http.a.connector = c
        sources.mqtt.off {connector = c, enable = false}"#;
    let republish = "{function = republish, args.topic = t}";
    for (source, actions, reason) in [
        ("mqtt:s", r#""http:a""#, "a source only publishes in Sluice"),
        ("mqtt:s", &format!("{republish}, {republish}"), "rule r-2: not imported: another action"),
        ("mqtt:off", republish, "is disabled"),
        ("mqtt:gone", republish, "no connector"),
        ("rabbitmq:s", republish, "no source like rabbitmq:s"),
    ] {
        let report = dry_run(
            &with_rule(&format!("SELECT * FROM \"$sources/{source}\""), actions, rest),
            &[],
        );
        assert!(stops(&report).contains(reason), "{reason}: {report}");
    }
    assert!(dry_run(rest, &[]).contains("source mqtt:s: not imported"));
}
