use std::assert_matches;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;
use tokio_postgres::NoTls;

use crate::test_process::{Server, free_port};
use crate::{Message, MessageId, Outcome, Target, TargetRestrictions, open};

/// Debian does not install the server binaries on the PATH.
fn program(name: &str) -> PathBuf {
    let versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let installed = versions.map(|version| version.path().join("bin").join(name));
    installed.filter(|path| path.exists()).max().unwrap_or_else(|| name.into())
}

/// Builds the command for a PostgreSQL program. If root owns `folder`, the program runs as the user
/// `postgres`, because PostgreSQL refuses to run as root.
fn command(name: &str, folder: &Path) -> Command {
    let owner = folder.metadata().expect("the folder exists").uid();
    if owner != 0 {
        return Command::new(program(name));
    }
    // Use `setpriv`, because `runuser` would start a child process that outlives the test.
    let mut command = Command::new("setpriv");
    command.args(["--reuid=postgres", "--regid=postgres", "--clear-groups"]).arg(program(name));
    command
}

pub(super) async fn postgresql() -> Server {
    postgresql_with(&[]).await
}

/// Starts a server, after writing `files` (name and content) to its data folder.
async fn postgresql_with(files: &[(&str, &str)]) -> Server {
    let folder = TempDir::new().expect("a temporary folder");
    let data = folder.path().join("data");
    let permissions = PermissionsExt::from_mode(0o777);
    std::fs::set_permissions(folder.path(), permissions).expect("all users can use the folder");
    let password_file = folder.path().join("password");
    std::fs::write(&password_file, "secret").expect("a file");
    let created = command("initdb", folder.path())
        .args(["-U", "sluice", "-A", "scram-sha-256", "--no-sync", "--pwfile"])
        .arg(&password_file)
        .arg("-D")
        .arg(&data)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    assert!(created.expect("PostgreSQL is installed").success());
    let owner = data.metadata().expect("initdb has created the folder").uid();
    for (name, content) in files {
        let path = data.join(name);
        std::fs::write(&path, content).expect("a file");
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o600)).expect("a private file");
        chown(&path, Some(owner), None).expect("the server owns the file");
    }
    let port = free_port();
    let mut server = command("postgres", folder.path());
    // An empty `-k` disables the UNIX socket.
    server.arg("-D").arg(&data).args(["-h", "127.0.0.1", "-k", "", "-p", &port.to_string()]);
    Server::start(&mut server, port, folder).await
}

/// Connects as the superuser. Retries while the server is still starting up.
pub(super) async fn connect(server: &Server) -> tokio_postgres::Client {
    let mut config = tokio_postgres::Config::new();
    config.user("sluice").password("secret").dbname("postgres");
    loop {
        let stream = tokio::net::TcpStream::connect(("127.0.0.1", server.port)).await;
        if let Ok((client, connection)) =
            config.connect_raw(stream.expect("the server runs"), NoTls).await
        {
            sluice_telemetry::task::spawn("test connection", async move { drop(connection.await) });
            return client;
        }
    }
}

pub(super) fn target(
    server: &Server,
    password: &str,
    table: &str,
    fields: Value,
) -> Arc<dyn Target> {
    let configuration = json!({
        "fields": fields,
        "clientConfiguration": {
            "host": "127.0.0.1", "port": server.port, "database": "postgres", "table": table,
            "credentials": {"type": "basic", "username": "sluice", "password": password},
        },
    });
    open("POSTGRESQL", &configuration, &TargetRestrictions::default())
        .expect("the settings are valid")
}

pub(super) fn message(seq: u64, payload: &str) -> Message {
    Message {
        id: MessageId { incarnation: 0, seq, received_ms: 0 },
        topic: "plant/1".into(),
        payload: payload.to_owned().into(),
        received_ms: 1_766_264_158_123,
        ..Message::default()
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL: use `tests/run`"]
async fn values_are_converted_to_column_types_and_rows_are_not_duplicated() {
    let server = postgresql().await;
    let client = connect(&server).await;
    let table = "CREATE TABLE samples (id text PRIMARY KEY, time timestamptz, \"Device\" smallint, \
                 t double precision, data jsonb)";
    client.batch_execute(table).await.expect("the table is created");
    let fields = json!({
        "id": "id", "time": "time", "Device": "levels[1]", "t": "payload.t", "data": "payload",
    });
    let target = target(&server, "secret", "public.samples", fields);
    assert_eq!(target.check().await, Ok(()));
    let messages = [
        message(1, r#"{"t": 21.5}"#),
        message(2, r#"{"t": "not a number"}"#),
        // PostgreSQL cannot store U+0000 in `jsonb`.
        message(3, r#"{"other": "zero \u0000"}"#),
        message(4, r#"{}"#),
    ];
    // The second delivery must not add any rows.
    for _ in 0..2 {
        let outcomes = target.deliver(&messages).await.expect("all outcomes are known");
        let rejected: Vec<_> =
            outcomes.iter().map(|outcome| matches!(outcome, Outcome::Rejected(_))).collect();
        assert_eq!(rejected, [false, true, true, false], "{outcomes:?}");
    }
    let query = "SELECT id || ' ' || (time AT TIME ZONE 'UTC') || ' ' || \"Device\" || ' ' || \
                 coalesce(t::text, 'null') || ' ' || data FROM samples ORDER BY id";
    let rows = client.query(query, &[]).await.expect("the rows are read");
    let rows: Vec<String> = rows.iter().map(|row| row.get(0)).collect();
    let expected = [
        "0-1-0 2025-12-20 20:55:58.123 1 21.5 {\"t\": 21.5}",
        "0-4-0 2025-12-20 20:55:58.123 1 null {}",
    ];
    assert_eq!(rows, expected);
}

#[tokio::test]
#[ignore = "needs PostgreSQL: use `tests/run`"]
async fn the_check_reports_which_setting_is_wrong() {
    let server = postgresql().await;
    let client = connect(&server).await;
    client.batch_execute("CREATE TABLE t (a text)").await.expect("the table is created");
    for (password, table, column, field) in [
        ("wrong", "t", "a", "clientConfiguration.credentials"),
        ("secret", "unknown", "a", "clientConfiguration.table"),
        ("secret", "t", "b", "fields"),
    ] {
        let target = target(&server, password, table, json!({ column: "topic" }));
        let errors = target.check().await.expect_err("a setting is wrong");
        assert_eq!(errors[0].field, field, "{errors:?}");
        let error = target.deliver(&[message(1, "")]).await;
        assert!(error.is_err(), "messages must wait for a retry instead of being rejected");
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL: use `tests/run`"]
async fn the_check_finds_tables_that_would_refuse_every_row() {
    let server = postgresql().await;
    let setup = "CREATE TABLE required (a int, b int NOT NULL); \
                 CREATE TABLE generated (a int GENERATED ALWAYS AS IDENTITY); \
                 CREATE DOMAIN present AS int NOT NULL; \
                 CREATE TABLE domain (a int, b present DEFAULT 1); \
                 CREATE TABLE deferred (a int UNIQUE DEFERRABLE); \
                 CREATE VIEW constant AS SELECT 1 AS a; \
                 CREATE TABLE defaults (a present NOT NULL, b serial, \
                     c int GENERATED ALWAYS AS IDENTITY); \
                 CREATE TABLE triggered (LIKE required); \
                 CREATE FUNCTION fill() RETURNS trigger LANGUAGE plpgsql \
                     AS 'BEGIN NEW.b = 1; RETURN NEW; END'; \
                 CREATE TRIGGER fill BEFORE UPDATE ON required FOR EACH ROW \
                     EXECUTE FUNCTION fill(); \
                 CREATE TRIGGER fill BEFORE INSERT ON triggered FOR EACH ROW \
                     EXECUTE FUNCTION fill()";
    connect(&server).await.batch_execute(setup).await.expect("the tables are created");
    for (table, field) in [
        ("required", Some("fields")),
        ("generated", Some("fields")),
        ("domain", Some("fields")),
        ("constant", Some("clientConfiguration.table")),
        ("defaults", None),
        ("triggered", None),
    ] {
        let target = target(&server, "secret", table, json!({"a": "payload"}));
        let errors = target.check().await.err().unwrap_or_default();
        assert_eq!(errors.first().map(|error| &*error.field), field, "{table}: {errors:?}");
        let is_inserted = target.deliver(&[message(1, "1")]).await == Ok(vec![Outcome::Delivered]);
        assert_eq!(is_inserted, field.is_none(), "{table}");
    }
    let deferred = target(&server, "secret", "deferred", json!({"a": "payload"})).check().await;
    assert_eq!(deferred.expect_err("it is refused")[0].field, "clientConfiguration.table");
}

/// `openssl req -x509` creates such a certificate by default.
#[tokio::test]
#[ignore = "needs PostgreSQL: use `tests/run`"]
async fn a_server_can_use_a_self_signed_ca_certificate() {
    let key = rcgen::KeyPair::generate().expect("a key");
    let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).expect("a valid name");
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let certificate = params.self_signed(&key).expect("a certificate").pem();
    let files = [
        ("postgresql.auto.conf", "ssl = on\n"),
        ("server.crt", &certificate),
        ("server.key", &key.serialize_pem()),
    ];
    let server = postgresql_with(&files).await;
    connect(&server).await.batch_execute("CREATE TABLE t (a text)").await.expect("a new table");
    let configuration = json!({"fields": {"a": "payload"}, "clientConfiguration": {
        "host": "127.0.0.1", "port": server.port, "database": "postgres", "table": "t",
        "ssl": true,
        "credentials": {
            "type": "basic", "username": "sluice", "password": "secret", "caCert": certificate,
        },
    }});
    let target = open("POSTGRESQL", &configuration, &TargetRestrictions::default());
    target.expect("valid settings").check().await.expect("the certificate is accepted");
}

/// INT-7: the server accepts the user `secured` only with TLS, a client certificate and a password.
#[tokio::test]
#[ignore = "needs PostgreSQL: use `tests/run`"]
async fn rows_are_sent_over_tls() {
    let [server_identity, client_identity] = ["127.0.0.1", "client"]
        .map(|name| rcgen::generate_simple_self_signed([name.to_owned()]).expect("a certificate"));
    let access = "host all sluice all scram-sha-256\n\
                  hostssl all secured all scram-sha-256 clientcert=verify-ca\n";
    let files = [
        ("postgresql.auto.conf", "ssl = on\nssl_ca_file = 'client.crt'\n"),
        ("pg_hba.conf", access),
        ("server.crt", &server_identity.cert.pem()),
        ("server.key", &server_identity.signing_key.serialize_pem()),
        ("client.crt", &client_identity.cert.pem()),
    ];
    let server = postgresql_with(&files).await;
    let client = connect(&server).await;
    let setup = "CREATE TABLE t (a text); CREATE USER secured PASSWORD 'secret'";
    client.batch_execute(setup).await.expect("table and user are created");
    let target = |ssl: bool, trusted: &rcgen::Certificate| {
        let if_ssl = |pem: String| ssl.then_some(pem);
        let configuration = json!({"fields": {"a": "payload"}, "clientConfiguration": {
            "host": "127.0.0.1", "port": server.port, "database": "postgres", "table": "t",
            "ssl": ssl,
            "credentials": {
                "type": "basic", "username": "secured", "password": "secret",
                "caCert": if_ssl(trusted.pem()), "cert": if_ssl(client_identity.cert.pem()),
                "privateKey": if_ssl(client_identity.signing_key.serialize_pem()),
            },
        }});
        open("POSTGRESQL", &configuration, &TargetRestrictions::default())
            .expect("the settings are valid")
    };
    for (ssl, trusted, field) in [
        (false, &server_identity.cert, "clientConfiguration.credentials"),
        (true, &client_identity.cert, "clientConfiguration.credentials.caCert"),
        // The user has no INSERT privilege yet.
        (true, &server_identity.cert, "clientConfiguration.table"),
    ] {
        let errors = target(ssl, trusted).check().await.expect_err(field);
        assert_eq!(errors[0].field, field, "{errors:?}");
    }
    client.batch_execute("GRANT INSERT ON t TO secured").await.expect("it is granted");
    let outcomes = target(true, &server_identity.cert).deliver(&[message(1, "text")]).await;
    assert_eq!(outcomes, Ok(vec![Outcome::Delivered]));
    let row = client.query_one("SELECT a FROM t", &[]).await.expect("there is one row");
    assert_eq!(row.get::<_, &str>(0), "text");
}

#[tokio::test]
#[ignore = "needs PostgreSQL: use `tests/run`"]
async fn rows_that_an_index_or_a_trigger_refuses_are_rejected() {
    let server = postgresql().await;
    let setup = "CREATE TABLE t (a text PRIMARY KEY); \
                 CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql \
                 AS 'BEGIN RAISE ''refused''; END'; \
                 CREATE TRIGGER refuse BEFORE INSERT ON t FOR EACH ROW WHEN (NEW.a = 'bad') \
                 EXECUTE FUNCTION refuse()";
    connect(&server).await.batch_execute(setup).await.expect("the table is created");
    let long: String = (0..10_000).map(|number| format!("x{number}")).collect();
    let messages = [message(1, &long), message(2, "bad"), message(3, "good")];
    let outcomes = target(&server, "secret", "t", json!({"a": "payload"})).deliver(&messages).await;
    let outcomes = outcomes.expect("all outcomes are known");
    assert_matches!(&outcomes[0], Outcome::Rejected(reason) if reason.contains("index row"));
    assert_eq!(outcomes[1..], [Outcome::Rejected("refused".into()), Outcome::Delivered]);
}

/// The trigger simulates a server that refuses all writes to prevent transaction ID wraparound.
#[tokio::test]
#[ignore = "needs PostgreSQL: use `tests/run`"]
async fn messages_wait_while_the_server_refuses_all_writes() {
    let server = postgresql().await;
    let setup = "CREATE TABLE t (a text); \
                 CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql \
                 AS 'BEGIN RAISE program_limit_exceeded; END'; \
                 CREATE TRIGGER refuse BEFORE INSERT ON t EXECUTE FUNCTION refuse()";
    connect(&server).await.batch_execute(setup).await.expect("the table is created");
    let target = target(&server, "secret", "t", json!({"a": "payload"}));
    let error = target.deliver(&[message(1, "good")]).await.expect_err("the message waits");
    assert!(error.message.contains(crate::TRIGGER_FAILED), "{}", error.message);
    assert_eq!(error.outcomes, [None]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL: use `tests/run`"]
async fn messages_wait_for_a_missing_partition() {
    let server = postgresql().await;
    let client = connect(&server).await;
    let table = "CREATE TABLE t (a text CHECK (a <> 'bad')) PARTITION BY LIST (a)";
    client.batch_execute(table).await.expect("the table is created");
    let target = target(&server, "secret", "t", json!({"a": "payload"}));
    let messages = [message(1, "good"), message(2, "bad")];
    let error = target.deliver(&messages).await.expect_err("the messages wait");
    assert_eq!(error.outcomes, [None, None]);
    assert_eq!(error.suspect, Some(0));

    let partition = "CREATE TABLE rest PARTITION OF t DEFAULT";
    client.batch_execute(partition).await.expect("the partition is created");
    let outcomes = target.deliver(&messages).await.expect("all outcomes are known");
    assert_matches!(outcomes[..], [Outcome::Delivered, Outcome::Rejected(_)]);
}

/// Waits until a query returns `true`.
async fn eventually(client: &tokio_postgres::Client, query: &str) {
    while !client.query_one(query, &[]).await.expect("a valid query").get::<_, bool>(0) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Sluice abandons an insert while it is blocked by a table lock. The column `timeouts` also shows
/// that inserts run with server-side timeouts.
#[tokio::test]
#[ignore = "needs PostgreSQL: use `tests/run`"]
async fn an_abandoned_insert_is_not_committed() {
    let server = postgresql().await;
    let client = connect(&server).await;
    let table = "CREATE TABLE t (a text, timeouts text DEFAULT \
                 current_setting('lock_timeout') || ' ' || current_setting('statement_timeout'))";
    client.batch_execute(table).await.expect("the table is created");
    let target = target(&server, "secret", "t", json!({"a": "payload"}));
    assert_eq!(target.deliver(&[message(1, "sent")]).await, Ok(vec![Outcome::Delivered]));

    client.batch_execute("BEGIN; LOCK TABLE t").await.expect("the table is locked");
    let messages = [message(2, "abandoned")];
    tokio::select! {
        sent = target.deliver(&messages) => panic!("the table is locked: {sent:?}"),
        () = eventually(&client, "SELECT count(*) > 0 FROM pg_locks WHERE NOT granted") => {}
    }
    client.batch_execute("COMMIT").await.expect("the table is unlocked");
    let is_closed = "SELECT count(*) = 0 FROM pg_stat_activity WHERE application_name = 'sluice'";
    eventually(&client, is_closed).await;
    let row = client.query_one("SELECT a, timeouts FROM t", &[]).await.expect("there is one row");
    assert_eq!((row.get(0), row.get(1)), ("sent", "10s 50s"));
}

/// PostgreSQL reports the first message as a syntax error and the second as an exceeded limit, not
/// as invalid data.
#[tokio::test]
#[ignore = "needs PostgreSQL: use `tests/run`"]
async fn a_value_that_cannot_be_converted_is_rejected_whatever_the_error_class() {
    let server = postgresql().await;
    let table = "CREATE TABLE t (words tsvector, numbers integer[])";
    connect(&server).await.batch_execute(table).await.expect("the table is created");
    let fields = json!({"words": "payload.words", "numbers": "payload.numbers"});
    let messages = [
        message(1, r#"{"words": "'unclosed"}"#),
        message(2, r#"{"numbers": [[[[[[[1]]]]]]]}"#),
        message(3, r#"{"words": "good", "numbers": [1]}"#),
    ];
    let outcomes = target(&server, "secret", "t", fields).deliver(&messages).await;
    let outcomes = outcomes.expect("all outcomes are known");
    assert_matches!(outcomes[..], [Outcome::Rejected(_), Outcome::Rejected(_), Outcome::Delivered]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL: use `tests/run`"]
async fn a_row_that_does_not_fit_in_a_page_is_rejected() {
    let server = postgresql().await;
    let setup = "CREATE TABLE t (a text); ALTER TABLE t ALTER a SET STORAGE PLAIN";
    connect(&server).await.batch_execute(setup).await.expect("the table is created");
    let messages = [message(1, &"x".repeat(10_000)), message(2, "good")];
    let outcomes = target(&server, "secret", "t", json!({"a": "payload"})).deliver(&messages).await;
    let outcomes = outcomes.expect("all outcomes are known");
    assert_matches!(outcomes[..], [Outcome::Rejected(_), Outcome::Delivered]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL: use `tests/run`"]
async fn bytes_numbers_and_times_are_stored_unchanged() {
    let server = postgresql().await;
    let client = connect(&server).await;
    client.batch_execute("CREATE DOMAIN frame AS bytea; SET timezone = UTC").await.unwrap();
    for (column, payload, expected) in [
        ("bytea", &b"\xfe\0\x02"[..], Some(r"\xfe0002")),
        ("bytea", br"\x42", Some(r"\x5c783432")),
        ("bytea", b" 1", Some(r"\x2031")),
        ("frame", b"\x02\0", Some(r"\x0200")),
        ("bigint", b"9007199254740993.00", Some("9007199254740993")),
        ("int", b"1.5e3", Some("1500")),
        ("int", b"5.5", None),
        ("text", b"7.10", Some("7.10")),
        ("numeric", b"0.12345678901234567890123", Some("0.12345678901234567890123")),
        ("timestamptz", b"1767225600", Some("2026-01-01 00:00:00+00")),
        ("timestamp", b"1767225600123", Some("2026-01-01 00:00:00.123")),
        ("timestamptz", b"42", None),
        ("date", b"20260102", Some("2026-01-02")),
    ] {
        let table = format!("DROP TABLE IF EXISTS t; CREATE TABLE t (a {column})");
        client.batch_execute(&table).await.expect("the table is created");
        let messages = [Message { payload: payload.into(), ..Message::default() }];
        let target = target(&server, "secret", "t", json!({"a": "payload"}));
        let outcomes = target.deliver(&messages).await.expect("the outcome is known");
        let row = client.query_opt("SELECT a::text FROM t", &[]).await.expect("a valid query");
        assert_eq!(row.as_ref().map(|row| row.get(0)), expected, "{column}: {outcomes:?}");
    }
}
