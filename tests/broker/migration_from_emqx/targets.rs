//! The targets of imported rules get what they got from EMQX.

use serde_json::{Value, json};
use sluice_harness::databases::{DatabaseServer, Kind, PASSWORD, USER};
use sluice_harness::http_service::HttpService;
use sluice_harness::support::{Client, Connect, Start};
use sluice_migration::Import;
use sluice_migration::emqx::translate_config;

use super::{CONFIG, Moved, login, stops};

pub(super) fn with_rule(sql: &str, action: &str, rest: &str) -> String {
    let (users, _) = CONFIG.split_once("rule_engine {").unwrap();
    format!("{users}rule_engine.rules.r {{sql = {sql:?}, actions = [{action}]}}\n{rest}")
}

fn with_target(sql: &str, kind: &str, connector: &str, parameters: &str) -> String {
    let target = format!(
        "connectors.{kind}.c {{{connector}}}
         actions.{kind}.a {{connector = c, parameters {{{parameters}}}}}"
    );
    with_rule(sql, &format!("\"{kind}:a\""), &target)
}

#[test]
fn a_rule_for_all_events_and_all_messages_sends_both() {
    let hook = HttpService::start(|_| (200, String::new()));
    let url = format!("url = \"http://127.0.0.1:{}\"", hook.port());
    let config = with_target(r##"SELECT * FROM "$events/#", "#""##, "http", &url, "");
    let Moved { broker, report, .. } = &Moved::from(&config, &[]);
    assert!(stops(report).contains("rule r-events: of the events in $events/#"), "{report}");
    let mut root = Client::connect(broker, &login("root"));
    root.publish("a", "m", 1);
    root.subscribe("b", 1);
    root.disconnect();
    broker.eventually("the webhook has all events", |_| hook.requests().len() == 4);
    let bodies = hook.requests().into_iter().map(|it| it.body.parse::<Value>().unwrap());
    let mut events: Vec<_> = bodies.map(|it| it["event"].as_str().unwrap().to_owned()).collect();
    events.sort();
    assert_eq!(
        events.join(" "),
        "client.connected client.disconnected message.publish session.subscribed"
    );
}

#[test]
fn a_rule_can_add_the_time_in_each_unit() {
    let sql = "SELECT payload.c as c, timestamp, now_timestamp() as s, now_rfc3339() as text, \
               now_timestamp( 'millisecond' ) as ms, now_timestamp('microsecond') as us, \
               now_timestamp('nanosecond') as ns, now_rfc3339('millisecond') as exact \
               FROM \"in\" WHERE now_timestamp('second') > 1";
    let action = r#"{function = republish, args {topic = out, qos = 1, payload = "${.}"}}"#;
    let Moved { broker, .. } = &Moved::from(&with_rule(sql, action, ""), &[]);
    let mut root = Client::connect(broker, &login("root"));
    root.subscribe("out", 1);
    root.publish("in", r#"{"c": 21.5}"#, 1);
    let sent: Value = root.recv_and_ack().payload().parse().unwrap();
    let ms = sent["timestamp"].as_u64().unwrap();
    let numbers = ["c", "s", "ms", "us", "ns"].map(|name| &sent[name]);
    assert_eq!(json!(numbers), json!([21.5, ms / 1000, ms, ms * 1000, ms * 1_000_000]));
    let [text, exact] = ["text", "exact"].map(|name| sent[name].as_str().unwrap());
    assert_eq!(exact, text.replace('Z', &format!(".{:03}Z", ms % 1000)));
}

#[test]
fn a_rule_keeps_forwarding_to_another_broker() {
    let other = Start::new().start();
    let mut receiver = Client::connect(&other, &Connect::v5("receiver"));
    receiver.subscribe("site/#", 2);
    let server = format!("server = \"127.0.0.1:{}\"", other.address().port());
    let parameters = r#"topic = "site/${topic}", payload = "${payload}""#;
    let config = with_target("SELECT * FROM \"up/+\"", "mqtt", &server, parameters);
    let Moved { broker, .. } = &Moved::from(&config, &[]);
    Client::connect(broker, &login("root")).publish("up/1", [0xFF, 0], 2);
    let message = receiver.recv_and_ack();
    assert_eq!(
        (message.topic().as_str(), message.qos, message.payload),
        ("site/up/1", 1, vec![0xFF, 0])
    );
}

#[test]
#[cfg_attr(not(feature = "databases"), ignore = "needs the feature databases")]
fn a_rule_keeps_filling_its_table() {
    let server = DatabaseServer::start(Kind::Postgresql);
    server.run(&format!(
        r#"CREATE TABLE readings ("Device" text UNIQUE, celsius real, arrived timestamptz, raw jsonb);
           INSERT INTO readings VALUES ('root', 0, '2020-01-01', NULL);
           GRANT ALL ON readings TO {USER};"#
    ));
    let connector = format!(
        "server = \"127.0.0.1:{}\", database = {}, username = {USER}, password = {PASSWORD:?}",
        server.port(),
        server.database()
    );
    let sql = r#"INSERT INTO Readings ("Device", Celsius, arrived, raw)
        VALUES (${clientid}, ${payload.c}, TO_TIMESTAMP((${timestamp} :: bigint)/1000), ${payload}::jsonb)
        ON CONFLICT ("Device") DO UPDATE
        SET celsius = EXCLUDED.celsius, arrived = EXCLUDED.arrived, raw = EXCLUDED.raw;"#;
    let config = with_target("SELECT * FROM t", "pgsql", &connector, &format!("sql = {sql:?}"));
    let Moved { broker, .. } = &Moved::from(&config, &[]);
    Client::connect(broker, &login("root")).publish("t", r#"{"c": 21.5}"#, 1);
    let query = r#"SELECT concat("Device", ' ', celsius, ' ', raw->'c') FROM readings
                   WHERE arrived BETWEEN now() - interval '1 hour' AND now();"#;
    broker.eventually("the table has the row", |_| server.run(query).contains("root 21.5 21.5"));
}

fn with_conflict_clause(clause: &str) -> Import {
    let sql = format!(
        r#"INSERT INTO s.t AS t ("Id", v, at)
           VALUES (${{clientid}}, ${{qos}}, TO_TIMESTAMP(${{timestamp}})) ON CONFLICT {clause};"#
    );
    let config = with_target("SELECT * FROM t", "pgsql", "server = db", &format!("sql = {sql:?}"));
    translate_config(&config).unwrap()
}

#[test]
fn a_statement_that_updates_rows_keeps_its_key_and_order() {
    let update = r#"("Id") DO UPDATE SET v = EXCLUDED.v, at = excluded.At"#;
    for (clause, expected) in [
        ("DO NOTHING".to_owned(), json!([null, null, null])),
        ("(v) do nothing".to_owned(), json!([null, null, null])),
        (update.to_owned(), json!([["Id"], null, null])),
        (format!("{update}, seen = now()"), json!([["Id"], null, "time"])),
        (format!("{update} WHERE t.v <= EXCLUDED.v"), json!([["Id"], "v", null])),
        (format!("{update} WHERE EXCLUDED.at > t.at"), json!([["Id"], "at", null])),
        (
            r#"("Id", v) DO UPDATE SET v=${qos}, at=NOW()"#.to_owned(),
            json!([["Id", "v"], null, null]),
        ),
    ] {
        let import = with_conflict_clause(&clause);
        assert_eq!(import.integrations.len(), 1, "{clause}: {:?}", import.stops);
        let configuration = &import.integrations[0].configuration;
        let (client, fields) = (&configuration["clientConfiguration"], &configuration["fields"]);
        let found = json!([client["updateKey"], client["updateOrder"], fields["seen"]]);
        assert_eq!(found, expected, "{clause}");
        assert_eq!(json!([client["table"], fields["at"]]), json!(["s.t", "ts"]), "{clause}");
    }
}

#[test]
fn an_update_that_would_store_something_else_is_left_out() {
    let update = r#"("Id") DO UPDATE SET at = EXCLUDED.at"#;
    for (clause, reason) in [
        (update.to_owned(), "keeps the column v"),
        (format!("{update}, v = t.v + 1"), "only ON CONFLICT"),
        (format!("{update}, v = EXCLUDED.v + 1"), "only ON CONFLICT"),
        (format!("{update}, v = ${{topic}}"), "only ON CONFLICT"),
        (format!("{update}, v = ${{qos}} WHERE t.v > EXCLUDED.v"), "only ON CONFLICT"),
        (format!("{update}, v = ${{qos}} WHERE t.v <> EXCLUDED.v"), "only ON CONFLICT"),
        (format!("{update}, v = ${{qos}} WHERE t.ok AND t.v < EXCLUDED.v"), "only ON CONFLICT"),
        (format!("{update}, v = ${{qos}} WHERE t.n < EXCLUDED.n"), "needs the column n"),
        ("ON CONSTRAINT c DO UPDATE SET v = EXCLUDED.v".to_owned(), "only ON CONFLICT"),
    ] {
        let import = with_conflict_clause(&clause);
        assert!(import.integrations.is_empty(), "{clause}");
        assert!(import.stops.concat().contains(reason), "{clause}: {:?}", import.stops);
    }
}

#[test]
fn a_kafka_action_keeps_its_login_key_and_headers() {
    let connector = r#"bootstrap_hosts = "a:1, b:2", ssl {enable = true, verify = verify_peer
        cacertfile = "-----BEGIN CA"}
        authentication {mechanism = scram_sha_256, username = u, password = p}"#;
    let parameters = r#"topic = readings, compression = gzip
        message {key = "${.topic}", value = "${.payload}"}
        kafka_ext_headers = [{kafka_ext_header_key = by, kafka_ext_header_value = "${clientid}"}]"#;
    let config = with_target("SELECT * FROM t", "kafka_producer", connector, parameters);
    let import = translate_config(&config).unwrap();
    let expected = json!({
        "bootstrapServers": "a:1,b:2", "topic": "readings", "key": "${topic}", "ssl": true,
        "kafkaHeaders": { "by": "${clientId}" }, "compression": "gzip", "sendOnlyMsgPayload": true,
        "saslMechanism": "SCRAM-SHA-256",
        "credentials": { "type": "basic", "username": "u", "password": "p", "caCert": "-----BEGIN CA" },
    });
    assert_eq!(import.integrations[0].configuration["clientConfiguration"], expected);
}

#[test]
fn an_action_that_would_send_something_else_is_left_out() {
    for (kind, connector, parameters, reason) in [
        ("kafka_producer", "authentication.kerberos_principal = a", "", "only with PLAIN"),
        ("kafka_producer", "", r#"message.value = "<${payload}>""#, "no template"),
        ("mqtt", "static_clientids = [{ids = [a]}]", "", "static_clientids"),
        ("mqtt", r#"username = a, password = "file://pw""#, "", "in a file"),
        ("pgsql", "", r#"sql = "UPDATE a SET b = 1""#, "only INSERT"),
        ("pgsql", "", r#"sql = "INSERT INTO a (b) VALUES (${qos} + 1)""#, "only INSERT"),
    ] {
        let config = with_target("SELECT * FROM t", kind, connector, parameters);
        let import = translate_config(&config).unwrap();
        assert!(import.integrations.is_empty(), "{config}");
        assert!(import.stops.concat().contains(reason), "{reason}: {:?}", import.stops);
    }
}
