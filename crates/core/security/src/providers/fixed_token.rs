//! Accepts every client that sends one fixed token as its password. This provider is compiled for
//! tests only, and shows everything that a new provider needs.

use std::sync::Arc;

use sluice_settings::Reader;
use sluice_storage::BoxFuture;
use subtle::ConstantTimeEq;

use super::context::LoginContext;
use super::{AuthOutcome, Authenticator, Provider, checked};
use crate::credentials::identity::{ConnectAttempt, Identity};
use crate::passwords::hashing::Busy;

const SETTINGS: &str = r#"
security.mqtt.token:
  # [true or false, default false] Accept clients that send the token as their password.
  enabled: "${SECURITY_MQTT_TOKEN_ENABLED:false}"
  # [secret, default empty] The token that all clients share.
  secret: "${SECURITY_MQTT_TOKEN_SECRET:}"
"#;
const TOKEN_KEY: &str = "security.mqtt.token.secret";

inventory::submit!(Provider {
    name: "FIXED_TOKEN",
    name_in_auth_order: "token",
    enabled_by: "security.mqtt.token.enabled",
    settings: Some(SETTINGS),
    create,
});

fn create(settings: &mut Reader<'_>, enabled: bool) -> Option<Arc<dyn Authenticator>> {
    let token = settings.secret(TOKEN_KEY).map(str::to_owned);
    // A missing token is a configuration error only if the provider is enabled.
    let token = checked(settings, enabled, TOKEN_KEY, token.ok_or("expected a token".into()))?;
    Some(Arc::new(FixedTokenAuthenticator(token)))
}

struct FixedTokenAuthenticator(String);

impl Authenticator for FixedTokenAuthenticator {
    fn authenticate<'a>(
        &'a self,
        attempt: &'a ConnectAttempt<'a>,
        _: &'a LoginContext<'a>,
    ) -> BoxFuture<'a, Result<AuthOutcome, Busy>> {
        let outcome = match attempt.password {
            None => AuthOutcome::Skipped("no password".into()),
            Some(token) if token.ct_eq(self.0.as_bytes()).into() => {
                AuthOutcome::Success(Box::new(Identity::from_attempt(attempt)), None)
            }
            Some(_) => AuthOutcome::Failure("wrong token".into()),
        };
        Box::pin(async { Ok(outcome) })
    }
}
