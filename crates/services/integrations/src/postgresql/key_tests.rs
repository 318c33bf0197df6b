//! Rows whose key is taken.

use std::assert_matches;
use std::sync::Arc;

use serde_json::{Value, json};
use tokio_postgres::Client;

use super::tests::{connect, message, postgresql, target};
use crate::test_process::Server;
use crate::{Message, Outcome, Target, TargetRestrictions, open};

fn configuration(server: &Server, user: &str, fields: Value) -> Value {
    json!({"fields": fields, "clientConfiguration": {
        "host": "127.0.0.1", "port": server.port, "database": "postgres", "table": "t",
        "credentials": {"type": "basic", "username": user, "password": "secret"},
    }})
}

fn opened(configuration: &Value) -> Arc<dyn Target> {
    open("POSTGRESQL", configuration, &TargetRestrictions::default()).expect("valid settings")
}

fn reading(seq: u64, key: &str, value: u32) -> Message {
    message(seq, &json!({"k": key, "v": value}).to_string())
}

fn later(message: Message) -> Message {
    Message { received_ms: message.received_ms + 1, ..message }
}

/// Returns the positions of the rejected messages. The others are delivered.
async fn rejected(target: &dyn Target, messages: &[Message]) -> Vec<usize> {
    let outcomes = target.deliver(messages).await.expect("all outcomes are known");
    (0..messages.len()).filter(|index| outcomes[*index] != Outcome::Delivered).collect()
}

async fn create(client: &Client, definition: &str) {
    let script = format!("DROP TABLE IF EXISTS t; CREATE TABLE t {definition}");
    client.batch_execute(&script).await.expect(definition);
}

/// The columns `k` and `v` of all rows.
async fn stored(client: &Client) -> String {
    let query = "SELECT string_agg(concat(k, v), ' ' ORDER BY k, v) FROM t";
    client.query_one(query, &[]).await.expect("a valid query").get(0)
}

/// INT-3
#[tokio::test]
#[ignore = "needs PostgreSQL: use `tests/run`"]
async fn only_a_different_row_with_the_same_key_is_rejected() {
    let server = postgresql().await;
    let client = connect(&server).await;
    let columns = "k text, v real, time timestamptz, raw json, number serial PRIMARY KEY, \
                   written timestamptz DEFAULT clock_timestamp()";
    for definition in [
        format!("({columns}, UNIQUE (k, time))"),
        format!("({columns}, UNIQUE (k) INCLUDE (written))"),
        format!("({columns}, EXCLUDE (k WITH =))"),
        format!("({columns}, site text DEFAULT 'north', UNIQUE (site, k))"),
        format!("({columns}, name text GENERATED ALWAYS AS (raw ->> 'k') STORED UNIQUE)"),
        format!("({columns}); CREATE UNIQUE INDEX ON t ((raw ->> 'k')) WHERE v > 0"),
        "(k text UNIQUE, v real, time timestamptz, raw json) PARTITION BY HASH (k); \
         CREATE TABLE part PARTITION OF t FOR VALUES WITH (MODULUS 1, REMAINDER 0)"
            .to_owned(),
    ] {
        create(&client, &definition).await;
        let fields = json!({"k": "payload.k", "v": "payload.v", "time": "time", "raw": "payload"});
        let target = target(&server, "secret", "t", fields);
        let mut messages = vec![reading(1, "a", 1), reading(2, "a", 2), reading(3, "a", 1)];
        assert_eq!(rejected(&*target, &messages).await, [1], "{definition}");
        // A crash repeats the batch, together with newer messages.
        messages.extend([reading(4, "b", 1), reading(5, "b", 3), reading(6, "c", 1)]);
        assert_eq!(rejected(&*target, &messages).await, [1, 4], "{definition}");
        assert_eq!(stored(&client).await, "a1 b1 c1", "{definition}");
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL: use `tests/run`"]
async fn a_message_that_arrives_twice_is_a_repeat_unless_its_time_is_in_the_key() {
    let server = postgresql().await;
    let client = connect(&server).await;
    let fields = json!({"k": "payload.k", "v": "payload.v", "time": "int(ts) + 1", "id": "id"});
    let messages = [reading(1, "a", 1), reading(2, "a", 1), later(reading(3, "a", 1))];
    for (key, positions, rows) in [("k", vec![], "a1"), ("k, time", vec![1], "a1 a1")] {
        create(&client, &format!("(k text, v int, time bigint, id text, UNIQUE ({key}))")).await;
        let target = target(&server, "secret", "t", fields.clone());
        assert_eq!(rejected(&*target, &messages).await, positions, "{key}");
        assert_eq!(stored(&client).await, rows, "{key}");
    }
}

/// All rows of a transaction get the same `now()`.
#[tokio::test]
#[ignore = "needs PostgreSQL: use `tests/run`"]
async fn a_key_from_the_clock_of_the_server_loses_no_row() {
    let server = postgresql().await;
    let client = connect(&server).await;
    create(&client, "(k text, v int, time timestamptz DEFAULT now(), UNIQUE (k, time))").await;
    let target = target(&server, "secret", "t", json!({"k": "payload.k", "v": "payload.v"}));
    for seq in [1, 3] {
        let messages = [reading(seq, "a", 1), reading(seq + 1, "a", 2)];
        assert!(rejected(&*target, &messages).await.is_empty());
    }
    assert_eq!(stored(&client).await, "a1 a1 a2 a2");
}

#[tokio::test]
#[ignore = "needs PostgreSQL: use `tests/run`"]
async fn a_user_who_may_only_insert_skips_only_repeats_of_a_message_id() {
    let server = postgresql().await;
    let client = connect(&server).await;
    client.batch_execute("CREATE USER writer PASSWORD 'secret'").await.expect("a new user");
    let fields = json!({"k": "payload.k", "v": "payload.v", "id": "id"});
    let messages = [reading(1, "a", 1), reading(2, "a", 2), reading(3, "b", 1)];
    for (keys, positions, rows) in [
        ("UNIQUE (id)", vec![], "a1 a2 b1"),
        ("UNIQUE (id), UNIQUE (k)", vec![1], "a1 b1"),
        ("UNIQUE (k)", vec![0, 1], "a1 b1"),
    ] {
        let table = format!("(k text, v int, id text, {keys}); GRANT INSERT ON t TO writer");
        create(&client, &table).await;
        let target = opened(&configuration(&server, "writer", fields.clone()));
        assert_eq!(target.check().await, Ok(()));
        assert!(rejected(&*target, &messages[..1]).await.is_empty());
        assert_eq!(rejected(&*target, &messages).await, positions, "{keys}");
        assert_eq!(stored(&client).await, rows, "{keys}");
    }
    let target = opened(&configuration(&server, "writer", fields));
    let outcomes = target.deliver(&messages[..1]).await.expect("the outcome is known");
    assert_matches!(&outcomes[0], Outcome::Rejected(reason) if reason.contains("SELECT"));
    client.batch_execute("GRANT SELECT ON t TO writer").await.expect("it is granted");
    assert_eq!(rejected(&*target, &messages).await, [1]);
}

/// Like TimescaleDB for a compressed chunk, the trigger does not name the index. Like a trigger that
/// moves rows to other tables, it inserts nothing for the key `moved`.
#[tokio::test]
#[ignore = "needs PostgreSQL: use `tests/run`"]
async fn a_trigger_can_report_a_taken_key_or_take_a_row() {
    let server = postgresql().await;
    let client = connect(&server).await;
    let definition = "(k text PRIMARY KEY, v int); \
        CREATE FUNCTION sort() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
            IF EXISTS (SELECT FROM t WHERE k = NEW.k) THEN RAISE unique_violation; END IF; \
            IF NEW.k = 'moved' THEN RETURN NULL; END IF; \
            RETURN NEW; END $$; \
        CREATE TRIGGER sort BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION sort()";
    create(&client, definition).await;
    let target = target(&server, "secret", "t", json!({"k": "payload.k", "v": "payload.v"}));
    let messages =
        [reading(1, "a", 1), reading(2, "moved", 1), reading(1, "a", 1), reading(3, "a", 2)];
    assert_eq!(rejected(&*target, &messages).await, [3]);
    assert_eq!(stored(&client).await, "a1");
}

fn updating(server: &Server, user: &str, key: Value, order: Option<&str>) -> Value {
    let fields = json!({"k": "payload.k", "v": "payload.v", "time": "time"});
    let mut configuration = configuration(server, user, fields);
    configuration["clientConfiguration"]["updateKey"] = key;
    configuration["clientConfiguration"]["updateOrder"] = order.into();
    configuration
}

#[tokio::test]
#[ignore = "needs PostgreSQL: use `tests/run`"]
async fn the_newest_message_wins_in_any_order_and_any_batches() {
    let server = postgresql().await;
    let client = connect(&server).await;
    create(&client, "(k text PRIMARY KEY, v int, time timestamptz)").await;
    let messages =
        [reading(1, "a", 3), later(reading(2, "a", 2)), later(later(reading(3, "a", 1)))];
    for (column, expected) in [(None, "a1"), (Some("v"), "a3")] {
        let target = opened(&updating(&server, "sluice", json!(["k"]), column));
        assert_eq!(target.check().await, Ok(()));
        for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            for batch_len in 1..=3 {
                client.batch_execute("DELETE FROM t").await.expect("the table is emptied");
                let ordered = order.map(|index: usize| messages[index].clone());
                for batch in ordered.chunks(batch_len) {
                    assert!(rejected(&*target, batch).await.is_empty());
                }
                assert_eq!(stored(&client).await, expected, "{order:?} by {batch_len}");
            }
        }
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL: use `tests/run`"]
async fn of_equally_old_messages_the_last_valid_one_wins() {
    let server = postgresql().await;
    let client = connect(&server).await;
    let table = "(k text UNIQUE, v int UNIQUE CHECK (v < 9), time timestamptz); \
                 INSERT INTO t VALUES ('a', 0, NULL)";
    create(&client, table).await;
    let target = opened(&updating(&server, "sluice", json!(["k"]), None));
    let messages = [reading(1, "a", 2), reading(2, "b", 3), reading(3, "a", 1)];
    assert!(rejected(&*target, &messages).await.is_empty());
    assert_eq!(stored(&client).await, "a1 b3");
    let messages =
        [reading(4, "a", 4), reading(5, "a", 9), message(6, r#"{"v": 5}"#), reading(7, "c", 3)];
    assert_eq!(rejected(&*target, &messages).await, [1, 2, 3]);
    assert_eq!(stored(&client).await, "a4 b3");
}

#[tokio::test]
#[ignore = "needs PostgreSQL: use `tests/run`"]
async fn the_wrong_settings_of_an_update_are_named() {
    let server = postgresql().await;
    let table = "(k text PRIMARY KEY, v int, time timestamptz); \
                 CREATE USER writer PASSWORD 'secret'; GRANT INSERT ON t TO writer";
    create(&connect(&server).await, table).await;
    for (user, key, order, setting) in [
        ("sluice", json!("k"), None, "updateKey"),
        ("sluice", json!(["other"]), None, "updateKey"),
        ("sluice", json!(["v"]), None, "updateKey"),
        ("sluice", json!(["k"]), Some("other"), "updateOrder"),
        ("sluice", json!([]), Some("v"), "updateOrder"),
        ("writer", json!(["k"]), None, "table"),
    ] {
        let configuration = updating(&server, user, key, order);
        let errors = match open("POSTGRESQL", &configuration, &TargetRestrictions::default()) {
            Ok(target) => target.check().await.expect_err(setting),
            Err(errors) => errors,
        };
        assert_eq!(errors[0].field, format!("clientConfiguration.{setting}"), "{errors:?}");
    }
}
