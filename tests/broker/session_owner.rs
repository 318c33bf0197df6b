//! A session belongs to the user who created it (SEC-10).

use std::assert_matches;

use jsonwebtoken::{EncodingKey, Header};
use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{
    Broker, Client, Connect, Level, Packet, expect_not_authorized, wire,
};

fn start(anonymous: bool) -> (Broker, Operator) {
    let start = operator::setup_basic().env("SECURITY_ALLOW_ANONYMOUS", anonymous);
    let broker = start.allow_log("anonymous access").start();
    let operator = Operator::login(&broker);
    for name in ["owner", "other"] {
        operator.credential(name, &json!({ "userName": name, "password": "p" }));
    }
    (broker, operator)
}

fn connect(level: Level, user: &str) -> Connect {
    Connect::new(level, "c").user(user).password("p")
}

/// SEC-10: a client with the client ID of another user is refused. The owner keeps its connection
/// and its queue, and still owns the session after a crash. The REST API lists the refused client,
/// and can remove the session.
#[test]
fn another_user_cannot_take_over_a_session() {
    let (mut broker, operator) = start(false);
    for level in Level::ALL {
        let owner = connect(level, "owner").persistent();
        let other_users = [connect(level, "other"), connect(level, "other").persistent()];
        let mut client = Client::connect(&broker, &owner);
        client.subscribe("t", 1);
        other_users.iter().for_each(|connect| expect_not_authorized(&broker, connect));
        client.publish("t", "live", 1);
        assert_eq!(client.recv_and_ack().payload(), "live");
        client.ping();
        client.disconnect();
        let mut publisher = Client::connect(&broker, &Connect::v5("p").user("other").password("p"));
        publisher.publish("t", "queued", 1);
        other_users.iter().for_each(|connect| expect_not_authorized(&broker, connect));
        let mut client = Client::connect(&broker, &owner);
        assert_eq!(client.recv_and_ack().payload(), "queued");
        client.ping();
        client.disconnect();
    }
    assert_eq!(broker.metric("authorizationDenied_total"), Some(12.0));
    let listed = operator.get("/api/unauthorized/client?clientId=c").ok();
    assert_eq!(listed["username"], "other", "{listed}");
    assert_eq!(listed["reason"], "the session with this client ID belongs to another user");
    let session = operator.get("/api/client-session?clientId=c").ok();
    assert_eq!(session["owner"], "user:owner", "{session}");
    broker.kill_and_restart();
    expect_not_authorized(&broker, &connect(Level::V5, "other"));
    let operator = Operator::login(&broker);
    operator.delete("/api/client-session/remove?clientId=c").ok();
    Client::connect(&broker, &connect(Level::V5, "other")).disconnect();
}

/// SEC-10: each CONNECT waits until the previous connection has handled its packets. If that
/// connection is stalled, another user's CONNECTs must not each wait in turn, or the owner's
/// CONNECT would time out.
#[test]
fn another_user_cannot_lock_the_owner_out() {
    let (broker, _operator) = start(false);
    let owner = connect(Level::V5, "owner").persistent();
    let mut stalled = Client::open_with_small_buffer(&broker, Level::V5).handshake(&owner);
    stalled.subscribe("t", 0);
    stalled.publish("t", vec![0; 9 << 20], 0);
    broker.await_metric("nonWritableClients", 1.0);
    stalled.send(&wire::PINGREQ);
    let attempt = |_| {
        let mut client = Client::open(&broker, Level::V5);
        client.send(&connect(Level::V5, "other").bytes());
        client
    };
    for mut client in (0..50).map(attempt).collect::<Vec<_>>() {
        let connack = client.recv();
        assert_matches!(connack, Packet::Connack { code: 0x87, .. });
    }
    assert!(Client::connect(&broker, &owner).session_present);
}

/// SEC-10: when a session has ended, any user can use its client ID.
#[test]
fn a_client_id_is_free_when_its_session_has_ended() {
    let (broker, _) = start(false);
    for round in 0..50 {
        let user = ["owner", "other"][round % 2];
        let mut client = Client::connect(&broker, &connect(Level::V5, user));
        expect_not_authorized(&broker, &connect(Level::V5, ["other", "owner"][round % 2]));
        client.ping();
        client.disconnect();
    }
}

/// SEC-10: the first user who resumes an anonymous session becomes its owner.
#[test]
fn the_first_user_becomes_the_owner_of_an_anonymous_session() {
    let (broker, _) = start(true);
    let anonymous = Connect::v5("c").persistent();
    Client::connect(&broker, &anonymous).disconnect();
    Client::connect(&broker, &anonymous).disconnect();
    let mut client = Client::connect(&broker, &connect(Level::V5, "owner").persistent());
    assert!(client.session_present);
    client.subscribe("t", 1);
    client.disconnect();
    expect_not_authorized(&broker, &anonymous);
    expect_not_authorized(&broker, &connect(Level::V5, "other"));
}

/// SEC-10: a new token with the same subject resumes the session. A token with another subject is
/// refused.
#[test]
fn a_renewed_token_keeps_its_session() {
    const SECRET: &str = "0123456789abcdef0123456789abcdef";
    let broker = operator::setup()
        .env("SECURITY_MQTT_JWT_ENABLED", true)
        .env("SECURITY_MQTT_JWT_SECRET", SECRET)
        .start();
    let connect_with_token = |claims: &Value| {
        let key = EncodingKey::from_secret(SECRET.as_bytes()).unwrap();
        let token = jsonwebtoken::encode(&Header::default(), claims, &key).unwrap();
        Connect::v5("c").user("any").password(token).persistent()
    };
    let mut client =
        Client::connect(&broker, &connect_with_token(&json!({ "sub": "a", "jti": "1" })));
    client.subscribe("t", 1);
    client.disconnect();
    expect_not_authorized(&broker, &connect_with_token(&json!({ "sub": "b" })));
    expect_not_authorized(&broker, &connect_with_token(&json!({})));
    assert!(
        Client::connect(&broker, &connect_with_token(&json!({ "sub": "a", "jti": "2" })))
            .session_present
    );
}
