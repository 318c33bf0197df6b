//! Tests of the HTTP provider.

use std::assert_matches;

use sluice_telemetry::clock;
use tokio::io::AsyncReadExt;
use tokio::time::timeout;

use super::*;
use crate::credentials::credential::ClientType;
use crate::credentials::identity::PeerIdentity;
use crate::rules::permissions::AuthRules;

fn decide(status: u16, body: &str) -> Decision {
    decision(
        &HttpResponse {
            status,
            body: Bytes::copy_from_slice(body.as_bytes()),
            ..HttpResponse::default()
        },
        Dialect::Tbmq,
        &Defaults::default(),
    )
}

#[test]
fn responses_are_interpreted_like_tbmq() {
    assert_matches!(decide(204, ""), Decision::Success { client_type: ClientType::Device, .. });
    for body in [r#"{"result":"success"}"#, r#"{"result":"SUCCESS","other":1}"#] {
        assert_matches!(decide(200, body), Decision::Success { .. }, "{body}");
    }
    let full = r#"{"result":"success","clientType":"APPLICATION","expiresInSeconds":5,
            "authRules":{"pubAuthRulePatterns":["a/.*"],"subAuthRulePatterns":[]}}"#;
    let Decision::Success { client_type, rules, expires_at_ms, .. } = decide(200, full) else {
        panic!("expected a success");
    };
    assert_eq!(client_type, ClientType::Application);
    assert_eq!(rules.publish, Some(vec!["a/.*".to_owned()]));
    assert_eq!(rules.subscribe, Some(Vec::new()));
    assert!(expires_at_ms.is_some_and(|end_ms| end_ms > clock::wall_ms()));
    for (status, body) in [(401, ""), (500, r#"{"result":"success"}"#), (302, "")] {
        assert_matches!(decide(status, body), Decision::Skipped(_), "{status}");
    }
    assert_matches!(decide(200, r#"{"result":"skipped"}"#), Decision::Skipped(_));
    let bad = [
        r#"{"result":"failure"}"#,
        r#"{"result":"yes"}"#,
        "{}",
        "yes",
        "<html>",
        r#"{"result":"success","authRules":{"pubAuthRulePatterns":["("]}}"#,
        r#"{"result":"success","authRules":{"typo":[]}}"#,
        r#"{"result":"success","expiresInSeconds":-1}"#,
    ];
    for body in bad {
        assert_matches!(decide(200, body), Decision::Failure(_), "{body}");
    }
}

#[test]
fn an_ipv6_network_can_fill_only_half_of_the_queue() {
    let config = HttpConfig {
        service: HttpClientConfig { url: "http://localhost/".into(), ..Default::default() },
        content_type: "application/json".into(),
        ..HttpConfig::default()
    };
    let provider = HttpAuthenticator::new(&config).expect("the settings are valid");
    let wait = |address: &str| provider.enqueue(Some(address.parse().expect("an address")));
    let waiting: Vec<_> = (0..HTTP_AUTH_WAITING_CLIENTS / 2).map(|_| wait("2001:db8::1")).collect();
    assert!(wait("2001:db8::2").is_none());
    assert!(wait("2001:db8:0:1::1").is_some());
    drop(waiting);
    assert!(wait("2001:db8::2").is_some());
}

#[test]
fn an_expired_decision_is_not_taken_from_the_cache() {
    let config = HttpConfig {
        service: HttpClientConfig { url: "http://localhost/".into(), ..Default::default() },
        content_type: "application/json".into(),
        cache_ttl: Duration::from_hours(1),
        ..HttpConfig::default()
    };
    let provider = HttpAuthenticator::new(&config).expect("the settings are valid");
    for (expires_at_ms, is_cached) in [(None, true), (Some(u64::MAX), true), (Some(1), false)] {
        let (client_type, rules) = (ClientType::Device, AuthRules::default());
        provider.add_to_cache(
            [0; 32],
            &Decision::Success { client_type, rules, expires_at_ms, tenant: None },
        );
        assert_eq!(provider.cached(&[0; 32]).is_some(), is_cached, "{expires_at_ms:?}");
    }
}

/// If such a URL counted as a failure, anybody could keep the circuit breaker open, and lock
/// out all clients, by sending very long user names.
#[tokio::test]
async fn a_url_that_is_too_long_is_not_a_failure_of_the_service() {
    let url = "http://localhost/?user=${username}".into();
    let config = HttpConfig {
        service: HttpClientConfig { url, ..Default::default() },
        content_type: "application/json".into(),
        max_parallel: 1,
        ..HttpConfig::default()
    };
    let provider = HttpAuthenticator::new(&config).expect("the settings are valid");
    let peer = PeerIdentity::default();
    let long = "%".repeat(30_000);
    let username = Some(long.as_str());
    let attempt =
        ConnectAttempt { client_id: "c", username, password: None, peer: &peer, tenant: None };
    for _ in 0..HTTP_AUTH_FAILURES {
        assert_matches!(provider.check(&attempt).await, Ok(AuthOutcome::Unavailable(_)));
    }
    assert_eq!(*provider.circuit_breaker.lock(), CircuitBreaker::Closed(0));
}

/// Many services close the connection if their handler fails, for example because the user name
/// is missing. Any client can cause that.
#[tokio::test]
async fn a_closed_connection_does_not_open_the_circuit_breaker() {
    let service = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let config = HttpConfig {
        service: HttpClientConfig {
            url: format!("http://{}/", service.local_addr().expect("an address")),
            timeout: Duration::from_hours(1),
            ..Default::default()
        },
        content_type: "application/json".into(),
        max_parallel: 1,
        ..HttpConfig::default()
    };
    let provider = HttpAuthenticator::new(&config).expect("the settings are valid");
    let peer = PeerIdentity::default();
    let attempt = ConnectAttempt {
        client_id: "c",
        username: None,
        password: None,
        peer: &peer,
        tenant: None,
    };
    for _ in 0..HTTP_AUTH_FAILURES {
        let close = async {
            let (mut stream, _) = service.accept().await.expect("a connection");
            stream.read_u8().await.expect("a request");
        };
        let (outcome, ()) = tokio::join!(provider.check(&attempt), close);
        assert_matches!(outcome, Ok(AuthOutcome::Unavailable(_)));
    }
    assert_eq!(*provider.circuit_breaker.lock(), CircuitBreaker::Closed(0));
    // A service that cannot be reached still opens the circuit breaker.
    drop(service);
    for _ in 0..HTTP_AUTH_FAILURES {
        assert_matches!(provider.check(&attempt).await, Ok(AuthOutcome::Unavailable(_)));
    }
    assert_matches!(*provider.circuit_breaker.lock(), CircuitBreaker::Open(_));
}

/// Whether a request was sent. Such a request waits for the service, whereas one that the
/// circuit breaker refuses completes at once.
async fn is_sent(request: impl Future) -> bool {
    timeout(Duration::ZERO, request).await.is_err()
}

#[tokio::test]
async fn only_one_request_at_a_time_probes_a_failed_service() {
    // This service never responds.
    let service = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let config = HttpConfig {
        service: HttpClientConfig {
            url: format!("http://{}/", service.local_addr().expect("an address")),
            timeout: Duration::from_hours(1),
            ..Default::default()
        },
        content_type: "application/json".into(),
        max_parallel: 10,
        ..HttpConfig::default()
    };
    let provider = HttpAuthenticator::new(&config).expect("the settings are valid");
    let peer = PeerIdentity::default();
    let attempt = ConnectAttempt {
        client_id: "c",
        username: None,
        password: None,
        peer: &peer,
        tenant: None,
    };
    let mut earlier = Box::pin(provider.check(&attempt));
    assert!(is_sent(&mut earlier).await);
    // Other requests have failed meanwhile, and the pause is over.
    *provider.circuit_breaker.lock() = CircuitBreaker::Open(Instant::now());
    let mut probe = Box::pin(provider.check(&attempt));
    assert!(is_sent(&mut probe).await);
    drop(earlier);
    assert!(!is_sent(provider.check(&attempt)).await, "the probe is still running");
    drop(probe);
    assert!(is_sent(provider.check(&attempt)).await, "a cancelled probe is replaced");
}
