use std::time::Duration;

use sluice_mqtt::ReasonCode;
use sluice_settings::Schema;
use sluice_storage::{Position, Row, TableObserver};
use sluice_storage_testing::memory::{Memory, MemoryConfig};
use sluice_telemetry::metrics;
use tokio::sync::Mutex;

use super::*;
use crate::{Config, PeerIdentity, Security};

/// Reads the providers as the broker does. Also returns the errors and the warnings.
fn providers_with(env: &[(&str, &str)]) -> (Vec<ConfiguredProvider>, Vec<String>, Vec<String>) {
    let env = env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let loaded = Schema::with(provider_settings()).load(None, &env).expect("no file is read");
    assert_eq!(loaded.errors, [""; 0]);
    let mut settings = Reader::new(&loaded.by_key);
    (read_providers(&mut settings), settings.errors, settings.warnings)
}

/// The example provider in `fixed_token.rs` works although no code refers to it except its `mod`
/// declaration.
#[tokio::test]
async fn adding_a_provider_needs_only_a_new_module() {
    let (providers, errors, warnings) = providers_with(&[
        ("SECURITY_MQTT_BASIC_ENABLED", "true"),
        ("SECURITY_MQTT_TOKEN_ENABLED", "true"),
        ("SECURITY_MQTT_TOKEN_SECRET", "open sesame"),
    ]);
    assert_eq!((errors, warnings), (vec![], vec![]));
    assert_eq!(format!("{providers:?}"), "[MQTT_BASIC, X_509, FIXED_TOKEN]");
    let documented = Schema::with(provider_settings()).descriptions();
    assert!(documented.iter().any(|setting| setting.key == "security.mqtt.token.secret"));

    let config = Config { providers, ..Config::default() };
    let security = Security::new(config, Memory::new(MemoryConfig::default()).stores().tables);
    let peer = PeerIdentity::default();
    let admit = async |password: Option<&'static [u8]>| {
        let attempt =
            ConnectAttempt { client_id: "c", username: None, password, peer: &peer, tenant: None };
        security
            .admission
            .admit(&attempt)
            .await
            .map(|(grant, _)| grant.expect("not anonymous").provider())
    };
    assert_eq!(admit(Some(b"open sesame")).await, Ok("FIXED_TOKEN"));
    let refused = admit(Some(b"open barley")).await.expect_err("a wrong token");
    assert_eq!(refused.reason, ReasonCode::BadUserNameOrPassword);
    assert!(refused.detail.ends_with("; FIXED_TOKEN: wrong token"), "{refused:?}");
    let refused = admit(None).await.expect_err("no token");
    assert!(refused.detail.contains("MQTT_BASIC: "), "both providers were asked: {refused:?}");

    let page = metrics::render().expect("the metrics are rendered");
    for result in ["success", "failure", "skipped"] {
        let series =
            format!("authentications_total{{provider=\"FIXED_TOKEN\",result=\"{result}\"}} 1\n");
        assert!(page.contains(&series), "{series}");
    }
}

#[tokio::test]
async fn an_unknown_user_costs_a_password_hash_only_if_it_is_refused() {
    for (basic, token, password, is_admitted, is_hashed) in [
        ("true", "true", "open sesame", true, false),
        ("true", "true", "open barley", false, true),
        ("true", "false", "open sesame", false, true),
        ("false", "true", "open barley", false, false),
    ] {
        let (mut providers, ..) = providers_with(&[
            ("SECURITY_MQTT_BASIC_ENABLED", basic),
            ("SECURITY_MQTT_TOKEN_ENABLED", token),
            ("SECURITY_MQTT_TOKEN_SECRET", "open sesame"),
        ]);
        // Use separate counters, because another test checks the global ones of these providers.
        for provider in &mut providers {
            provider.results = Authentications::of("UNCHECKED");
        }
        let config = Config { providers, ..Config::default() };
        let security = Security::new(config, Memory::new(MemoryConfig::default()).stores().tables);
        let peer = PeerIdentity::default();
        let attempt = ConnectAttempt {
            client_id: "c",
            username: Some("unknown"),
            password: Some(password.as_bytes()),
            peer: &peer,
            tenant: None,
        };
        let case = format!("basic={basic} token={token} password={password}");
        assert_eq!(security.admission.admit(&attempt).await.is_ok(), is_admitted, "{case}");
        assert_eq!(security.passwords.pool().has_verified_unknown_user(), is_hashed, "{case}");
    }
}

#[tokio::test]
async fn the_reason_for_a_rejection_names_the_provider_once() {
    let (providers, ..) = providers_with(&[
        ("SECURITY_MQTT_JWT_ENABLED", "true"),
        ("SECURITY_MQTT_JWT_SECRET", "0123456789abcdef0123456789abcdef"),
        ("SECURITY_MQTT_AUTH_ORDER", "jwt"),
    ]);
    let config = Config { providers, ..Config::default() };
    let security = Security::new(config, Memory::new(MemoryConfig::default()).stores().tables);
    let peer = PeerIdentity::default();
    // The token is {"alg":"RS256"} with empty claims.
    let password = Some("eyJhbGciOiJSUzI1NiJ9.e30.".as_bytes());
    let attempt =
        ConnectAttempt { client_id: "c", username: None, password, peer: &peer, tenant: None };
    let refused = security.admission.admit(&attempt).await.expect_err("the token has no signature");
    assert_eq!(refused.detail, "JWT: no key for algorithm RS256");
}

#[test]
fn a_new_provider_can_be_named_in_the_order() {
    let (providers, ..) = providers_with(&[
        ("SECURITY_MQTT_AUTH_ORDER", "token,basic"),
        ("SECURITY_MQTT_TOKEN_SECRET", "open sesame"),
    ]);
    assert_eq!(format!("{providers:?}"), "[FIXED_TOKEN, MQTT_BASIC, X_509]");
}

/// Asserts that these settings create no `fixed_token` provider, and returns the errors and
/// warnings.
fn errors_and_warnings(order: &str, enabled: &str, token: &str) -> (Vec<String>, Vec<String>) {
    let (providers, errors, warnings) = providers_with(&[
        ("SECURITY_MQTT_AUTH_ORDER", order),
        ("SECURITY_MQTT_TOKEN_ENABLED", enabled),
        ("SECURITY_MQTT_TOKEN_SECRET", token),
    ]);
    assert!(providers.iter().all(|provider| provider.name != "FIXED_TOKEN"));
    (errors, warnings)
}

#[test]
fn incomplete_settings_are_an_error_if_the_provider_is_enabled() {
    let not_in_order = "FIXED_TOKEN is enabled, but not listed in security.mqtt.auth-order";
    assert_eq!(errors_and_warnings("token", "false", ""), (vec![], vec![]));
    assert_eq!(errors_and_warnings("basic", "true", ""), (vec![], vec![not_in_order.into()]));
    let error = "security.mqtt.token.secret: expected a token";
    assert_eq!(errors_and_warnings("token", "true", ""), (vec![error.into()], vec![]));
}

/// An authenticator whose background task holds the mutex for as long as it runs.
struct BackgroundWork(Arc<Mutex<()>>);

impl Authenticator for BackgroundWork {
    fn authenticate<'a>(
        &'a self,
        _attempt: &'a ConnectAttempt<'a>,
        _context: &'a LoginContext<'a>,
    ) -> BoxFuture<'a, Result<AuthOutcome, Busy>> {
        unreachable!("no client connects")
    }

    fn run(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let _running = self.0.lock().await;
            std::future::pending().await
        })
    }
}

struct NoObserver;

impl TableObserver for NoObserver {
    fn apply(&self, _position: Position, _row: &Row) {}
}

#[tokio::test]
async fn background_work_runs_while_the_provider_is_enabled() {
    let running = Arc::new(Mutex::new(()));
    let provider = ConfiguredProvider {
        name: "A",
        enabled: false,
        enabled_by: "a.enabled",
        authenticator: Arc::new(BackgroundWork(Arc::clone(&running))),
        configuration: Check::of("A"),
        results: Authentications::of("A"),
    };
    let config = Config { providers: vec![provider], ..Config::default() };
    let storage = Memory::new(MemoryConfig::default());
    let security = Security::new(config, storage.stores().tables);
    security.load(Box::new(|_, _| Ok(())), Arc::new(NoObserver)).expect("nothing is stored");
    let _tasks = security.start();
    for enable in [true, false, true] {
        security.provider_editor.enable("A", enable).await.expect("the change is stored");
        let applied = async {
            while running.try_lock().is_err() != enable {
                tokio::task::yield_now().await;
            }
        };
        let applied = tokio::time::timeout(Duration::from_secs(10), applied).await;
        applied.expect("the task runs only while the provider is enabled");
    }
}
