//! An unchanged HTTP service or database decides about clients after an import.

use std::net::{Ipv4Addr, TcpStream};

use serde_json::{Value, json};
use sluice_harness::databases::{DatabaseServer, Kind, PASSWORD, USER};
use sluice_harness::http_service::HttpService;
use sluice_harness::support::{
    Broker, Client, ClientStream, Connect, Level, Packet, Transport, free_port,
};
use sluice_migration::emqx::translate_config;

use super::{Moved, dry_run, login, stops, with_rules};
use crate::access_mistakes::token;
use crate::import_outcome::ImportOutcome;

/// Puts the service before the built-in database.
fn with_service(service: &HttpService, options: &str) -> String {
    let options = options.replace("HOST", &format!("http://127.0.0.1:{}", service.port()));
    let first = format!(
        "authentication = [{{mechanism = password_based, backend = http, request_timeout = 1m
           {options}}}"
    );
    let rules = r##"{allow,{user,"kiosk"},all,["kiosk"]}. {allow,all,all,["news/#"]}."##;
    with_rules(rules).replace("authentication = [", &first)
}

#[track_caller]
pub(super) fn expect_refused(broker: &Broker, connect: &Connect, code: u8) {
    let mut client = Client::open(broker, Level::V5);
    client.send(&connect.bytes());
    client.expect_connect_refused(&[code]);
}

fn answer(user: &str) -> (u16, Value) {
    let rule =
        |permission, topic| json!({ "permission": permission, "action": "sub", "topic": topic });
    let allow = |key: &str, value: Value| (200, json!({ "result": "allow", key: value }));
    match user {
        "boss" => allow("is_superuser", json!("1")),
        "meter" => allow("acl", json!([rule("deny", "news/a"), rule("allow", "m/${clientid}")])),
        "lasting" => allow("expire_at", json!(9_000_000_000_u64)),
        "expired" => allow("expire_at", json!(1)),
        "millis" => allow("expire_at", json!(9_000_000_000_000_u64)),
        "bad-acl" => allow("acl", json!([{ "topic": "#" }])),
        "renamed" => allow("clientid_override", json!("other")),
        "root" => (200, json!({ "result": "deny" })),
        "pump" => (200, json!({ "result": "ignore" })),
        "tbmq" => (200, json!({ "result": "success" })),
        "created" => (201, json!({ "result": "allow" })),
        "empty" => (200, Value::Null),
        "broken" => (500, Value::Null),
        _ => (204, Value::Null),
    }
}

#[test]
fn the_answers_of_an_http_service_keep_their_meaning() {
    let service = HttpService::start(|request| {
        let (status, body) = answer(request.header("x-user").unwrap());
        (status, if body.is_null() { String::new() } else { body.to_string() })
    });
    service.add_header("Content-Type: application/json; charset=utf-8");
    let options = r#"method = post, url = "HOST/in", headers {X-User = "${username}", x-key = "a;b"}
        body {secret = "<${password}>", from = "${peerhost}", text = "\"${$}{username}${topic}"}"#;
    let Moved { broker, .. } = &Moved::from(&with_service(&service, options), &[]);
    Client::connect(broker, &login("any").password("\",\\")).disconnect();
    let request = &service.requests()[0];
    assert_eq!(request.line, "POST /in HTTP/1.1");
    assert_eq!(
        ["content-type", "x-key"].map(|it| request.header(it).unwrap()),
        ["application/json", "a;b"]
    );
    let body = json!({ "secret": "<\",\\>", "from": "127.0.0.1", "text": "\"${username}${topic}" });
    assert_eq!(request.body.parse::<Value>().unwrap(), body);
    for (user, expected) in [
        ("boss", [1, 1, 1, 1]),
        ("meter", [0x87, 1, 1, 0x87]),
        ("kiosk", [1, 1, 0x87, 1]),
        ("lasting", [1, 1, 0x87, 0x87]),
        ("pump", [1, 1, 0x87, 0x87]),
    ] {
        let mut client = Client::connect(broker, &login(user));
        let codes = ["news/a", "news/b", "m/meter", "kiosk"].map(|it| client.subscribe(it, 1));
        assert_eq!(codes, expected, "{user}");
    }
    for user in [
        "root",
        "expired",
        "millis",
        "bad-acl",
        "renamed",
        "tbmq",
        "created",
        "empty",
        "a\r\nb: c",
        "any ",
    ] {
        expect_refused(broker, &Connect::v5("c").user(user).password("s3cret"), 0x86);
    }
    expect_refused(broker, &login("broken"), 0x88);
}

#[test]
fn an_http_service_gets_the_same_query_or_form() {
    const FORM: &str = "application/x-www-form-urlencoded";
    let (path, fields) = ("/d/a+b?site=n+1&id=a+b", "p=x%26y%3D%C3%A9&u=%40a+b");
    for (method, line, body) in [
        ("get", format!("GET {path}&{fields} HTTP/1.1"), ""),
        ("post", format!("POST {path} HTTP/1.1"), fields),
    ] {
        let service = HttpService::start(|_| (200, "result=allow&is_superuser=true".into()));
        service.add_header(&format!("Content-Type: {FORM}"));
        let options = format!("method = {method}, headers {{Content-Type = \"{FORM}\"}}")
            + r#"url = "HOST/d/${clientid}?site=n%201&id=${clientid}"
                 body {u = "@${username}", p = "${password}"}"#;
        let Moved { broker, .. } = &Moved::from(&with_service(&service, &options), &[]);
        assert_eq!(Client::connect(broker, &login("a b").password("x&y=é")).subscribe("t", 1), 1);
        let request = &service.requests()[0];
        assert_eq!((&request.line, request.body.as_str()), (&line, body));
        assert_eq!(request.header("content-type"), (method == "post").then_some(FORM));
    }
}

#[test]
#[cfg_attr(not(feature = "databases"), ignore = "needs the feature databases")]
fn rows_of_a_database_keep_their_place_among_the_topic_rules() {
    let database = DatabaseServer::start(Kind::Postgresql);
    database.run(
        "CREATE TABLE people (name text, password_hash text, salt text);
         INSERT INTO people VALUES ('fan', encode(sha256('pepper-s3cret'), 'hex'), 'pepper-');
         CREATE TABLE rights (name text, permission text, action text, topic text);
         INSERT INTO rights VALUES ('fan', 'allow', 'all', 'a/#'), ('fan', 'deny', 'all', 'b');",
    );
    let (port, name) = (database.port(), database.database());
    let server = format!(
        "server = \"localhost:{port}\", database = {name}, username = {USER}, query_timeout = 1m
         password = {PASSWORD:?}, ssl {{enable = true, verify = verify_peer, cacertfile = {:?}}}",
        database.ca_file()
    );
    let config = r#"authentication = [
      {mechanism = password_based, backend = postgresql, SERVER
       query = "SELECT password_hash, salt FROM people WHERE name = ${username}"}
      {mechanism = password_based, backend = built_in_database
       password_hash_algorithm {name = sha256, salt_position = suffix}}
    ]
    authorization {no_match = allow, sources = [
      {type = built_in_database}
      {type = postgresql, SERVER
       query = "SELECT permission, action, topic FROM rights WHERE name = ${username}"}
      {type = file, rules = """{deny,{user,"fan"},all,["a/1","c/#"]}. {allow,all,all,["b"]}."""}
    ]}"#;
    let built_in = super::table([super::rules("fan", "c/first"), super::rules("pump", "b")]);
    let config = config.replace("SERVER", &server);
    let Moved { broker, report, .. } = &Moved::from(&config, &[("emqx_acl", &built_in)]);
    assert!(stops(report).contains("apply only to clients that log in with it"), "{report}");
    expect_refused(broker, &login("fan").password("wrong"), 0x86);
    for (user, expected) in [("fan", [1, 0x87, 0x87, 1, 1]), ("pump", [0x87, 1, 0x87, 0x87, 0x87])]
    {
        let mut client = Client::connect(broker, &login(user));
        let codes = ["a/1", "b", "c/2", "c/first", "$other"].map(|it| client.subscribe(it, 1));
        assert_eq!(codes, expected, "{user}");
    }
}

#[test]
#[cfg_attr(not(feature = "databases"), ignore = "needs the feature databases")]
fn rules_from_another_server_are_reported_and_allow_nothing() {
    let redis =
        r#"redis, server = localhost, database = 2, cmd = "HMGET u:${username} password_hash""#;
    let mysql = r#"mysql, server = localhost, database = m, query = "SELECT ${username}""#;
    for (login, rules, no_match) in
        [(redis, redis, "allow"), (mysql, mysql, "allow"), (mysql, redis, "deny")]
    {
        let rules = rules.replace("HMGET", "HGETALL").replace(" password_hash", "");
        let config = format!(
            "authentication = [{{mechanism = password_based, backend = {login}}}]
             authorization {{no_match = allow, sources = [{{type = {rules}}}]}}"
        );
        let report = dry_run(&config, &[]);
        assert!(report.contains("database.enabled: true"), "{report}");
        let found =
            ["no-match: allow", "rules-query", "topic rules of type"].map(|it| report.contains(it));
        assert_eq!(
            found,
            [no_match == "allow", no_match == "allow", no_match == "deny"],
            "{report}"
        );
    }
}

#[test]
fn an_authenticator_that_would_decide_otherwise_is_left_out() {
    let authenticators = [
        (r#"http, url = "http://localhost/${cert_subject}""#, "cannot send ${cert_subject}"),
        (r#"http, url = "http://localhost/${clientid}""#, "clients can choose ${clientid}"),
        (r#"built_in_database, precondition = "str_eq(zone, 'a')""#, "precondition"),
        ("redis, redis_type = sentinel", "Sentinel"),
        ("ldap", "authentication with ldap"),
    ];
    let list =
        authenticators.map(|(it, _)| format!("{{mechanism = password_based, backend = {it}}}"));
    let config = format!("mqtt.peer_cert_as_clientid = cn, authentication = [{}]", list.concat());
    let report = dry_run(&config, &[("emqx_banned", &super::table([]))]);
    assert!(!report.contains("enabled: true") && report.contains("anonymous: false"), "{report}");
    for (_, reason) in authenticators {
        assert!(stops(&report).contains(reason), "{reason} is missing in: {report}");
    }
}

#[test]
#[cfg_attr(not(feature = "databases"), ignore = "needs the feature databases")]
fn a_placeholder_does_not_silently_stay_text() {
    for (backend, query, reason) in [
        ("mysql", "SELECT password FROM u WHERE n = '%u' AND dn <> '%d'", Some("subject")),
        ("redis", "HGET u:%d password", Some("subject")),
        ("redis", "HMGET users password %u", Some("only the key")),
        ("mysql", "SELECT password FROM u WHERE n = ${username} AND n LIKE '%d'", None),
    ] {
        let key = if backend == "redis" { "cmd" } else { "query" };
        let config = format!(
            "authentication = [{{mechanism = password_based, backend = {backend}
               server = localhost, database = 1, {key} = \"{query}\"}}]"
        );
        let report = dry_run(&config, &[]);
        assert_eq!(report.contains("database.enabled: true"), reason.is_none(), "{report}");
        assert!(reason.is_none_or(|reason| stops(&report).contains(reason)), "{report}");
    }
}

#[test]
fn the_report_gives_the_reason_first_that_no_change_to_the_export_removes() {
    let config = r#"authentication = [
          {mechanism = password_based, backend = mongodb, precondition = "str_eq(zone, 'a')"}
        ]
        rule_engine.rules.r {sql = "FOREACH a FROM t", actions = ["rabbitmq:a"]}"#;
    let report = dry_run(config, &[]);
    for reason in ["Sluice has no such provider", "Sluice has no target for the action rabbitmq"] {
        assert!(stops(&report).contains(reason), "{reason} is missing in: {report}");
    }
    assert!(!report.contains("precondition") && !report.contains("SELECT"), "{report}");
}

#[test]
fn a_pattern_selects_the_same_users_in_the_built_in_database_and_in_a_service() {
    let service = HttpService::start(|request| match request.header("x-user") {
        Some("pump") => (404, String::new()),
        _ => (204, String::new()),
    });
    let options = r#"method = post, url = "HOST/in", headers {X-User = "${username}"}"#;
    let rules = r#"{deny,{username,{re,"^g"}},all,["news/a"]}.
        {allow,{username,{re,"^p.*$"}},all,["p"]}.
        {allow,{'or',[{user,"guest"},{user,{re,"mp"}}]},all,["or"]}.
        {allow,{'and',[{user,{re,"^p"}},{client,"other"}]},all,["and"]}.
        {allow,{username,{re,"^p++ump"}},all,["dialect"]}.
        {allow,{user,"kiosk"}"#;
    let config = with_service(&service, options).replace(r#"{allow,{user,"kiosk"}"#, rules);
    let Moved { broker, report, .. } = &Moved::from(&config, &[]);
    let topics = ["news/a", "p", "or", "and", "dialect"];
    for (user, allowed) in
        [("pump", "news/a p or"), ("press", "news/a p"), ("guest", "or"), ("lamp", "news/a or")]
    {
        let mut client = Client::connect(broker, &login(user));
        let granted = topics.into_iter().filter(|topic| client.subscribe(topic, 1) == 1);
        assert_eq!(granted.collect::<Vec<_>>().join(" "), allowed, "{user}");
    }
    assert!(stops(report).contains("dialect") && stops(report).contains("\"and\""), "{report}");
}

#[test]
fn each_listener_asks_only_its_own_authenticators() {
    let service = HttpService::start(|request| match request.line.contains("guest") {
        true => (204, String::new()),
        false => (404, String::new()),
    });
    let [inner, own, unsupported] = [(); 3].map(|()| free_port());
    let by_token = r#"authentication = [{mechanism = jwt, secret = 0123456789abcdef0123456789abcdef
        precondition = "str_eq(listener, 'tcp:inner')"}"#;
    let config = with_rules("{allow,all}.")
        .replace("authentication = [", by_token)
        .replace("user_id_type = username", r#"precondition = "str_neq(listener, 'tcp:inner')""#)
        + &format!(
            r#"listeners.tcp.inner.bind = "127.0.0.1:{inner}"
               listeners.tcp.own {{bind = "127.0.0.1:{own}", authentication = [{{
                 mechanism = password_based, backend = http, method = get, request_timeout = 1m
                 url = "http://127.0.0.1:{}/${{username}}"}}]}}
               listeners.tcp.other {{bind = "127.0.0.1:{unsupported}", authentication = [{{
                 mechanism = password_based, backend = built_in_database}}]}}"#,
            service.port()
        );
    let Moved { broker, report, .. } = &Moved::from(&config, &[]);
    assert!(stops(report).contains("built_in_database on tcp:other"), "{report}");
    let with_token = Connect::v5("t").user("t").password(token(&json!({})));
    let logins = [login("pump"), with_token, login("guest"), Connect::v5("anonymous")];
    let ports = [broker.address().port(), inner, own, unsupported];
    for (port, accepted) in ports.into_iter().zip([Some(0), Some(1), Some(2), None]) {
        for (index, connect) in logins.iter().enumerate() {
            let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
            let mut client = Client::over(ClientStream::over(stream, Transport::Tcp), Level::V5);
            client.send(&connect.bytes());
            let is_accepted = matches!(client.recv(), Packet::Connack { code: 0, .. });
            assert_eq!(is_accepted, accepted == Some(index), "{accepted:?} {index}");
        }
    }
}

#[test]
fn a_listener_with_its_own_authenticator_stays_closed_if_the_others_are_open() {
    let config = "listeners.tcp.own {bind = 1884, authentication = [{backend = ldap}]}";
    let outcome = ImportOutcome::of(translate_config(config).unwrap());
    let keys = [
        "security.allow-anonymous",
        "listener.tcp.allow_anonymous",
        "listener.tcp-own.allow_anonymous",
    ];
    assert_eq!(keys.map(|key| outcome.value(key)), ["false", "true", ""]);
}
