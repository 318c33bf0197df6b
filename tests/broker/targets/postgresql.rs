//! Tables in which two messages can have the same key.

use serde_json::{Value, json};
use sluice_harness::databases::{DatabaseServer, Kind, PASSWORD, USER};
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Client, Connect};

use super::{create, status};

/// An integration that writes the topic `t` to the table `t`.
fn table_draft(server: &DatabaseServer, fields: &Value) -> Value {
    json!({ "name": "t", "type": "POSTGRESQL", "configuration": {
        "topicFilters": ["t"], "fields": fields, "clientConfiguration": {
            "host": "127.0.0.1", "port": server.port(), "database": server.database(), "table": "t",
            "credentials": { "type": "basic", "username": USER, "password": PASSWORD },
        },
    }})
}

/// INT-3
#[test]
fn a_different_reading_with_the_same_key_is_a_dead_letter() {
    let server = DatabaseServer::start(Kind::Postgresql);
    server.run("CREATE TABLE t (device text, time int, value real, PRIMARY KEY (device, time))");
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let fields = json!({ "device": "clientId", "time": "payload[0]", "value": "payload[1]" });
    let path = create(&operator, &table_draft(&server, &fields));
    let mut client = Client::connect(&broker, &Connect::v5("meter"));
    for reading in ["[1, 20.1]", "[1, 20.1]", "[1, 35]", "[2, 20.2]"] {
        client.publish("t", reading, 1);
    }
    broker.eventually("each reading has its outcome", |_| {
        let status = status(&operator, &path);
        status["sent"] == 3 && status["rejected"] == 1
    });
    assert_eq!(operator.get(&path).ok()["deadLetters"], 1);
    assert_eq!(server.run("SELECT time, value FROM t ORDER BY time"), "1|20.1\n2|20.2");
}

#[test]
fn a_resent_dead_letter_does_not_replace_a_newer_value() {
    let server = DatabaseServer::start(Kind::Postgresql);
    server.run(
        "CREATE TABLE t (device text PRIMARY KEY, time int,
                         value int CONSTRAINT low CHECK (value < 9))",
    );
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let fields = json!({ "device": "clientId", "time": "payload[0]", "value": "payload[1]" });
    let mut draft = table_draft(&server, &fields);
    draft["configuration"]["clientConfiguration"]["updateKey"] = json!(["device"]);
    draft["configuration"]["clientConfiguration"]["updateOrder"] = json!("time");
    let path = create(&operator, &draft);
    let mut client = Client::connect(&broker, &Connect::v5("meter"));
    client.publish("t", "[1, 50]", 1);
    broker.eventually("it is rejected", |_| operator.get(&path).ok()["deadLetters"] == 1);
    client.publish("t", "[2, 6]", 1);
    client.publish("t", "[3, 7]", 1);
    broker.eventually("the others are sent", |_| status(&operator, &path)["sent"] == 2);
    server.run("ALTER TABLE t DROP CONSTRAINT low");
    operator.post(&format!("{path}/dead-letters/send"), &json!({})).ok();
    assert_eq!(operator.get(&path).ok()["deadLetters"], 0);
    assert_eq!(server.run("SELECT * FROM t"), "meter|3|7");
}
