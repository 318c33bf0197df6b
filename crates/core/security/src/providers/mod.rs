//! Authentication providers: each checks one kind of credentials that a CONNECT can contain.
//!
//! To add a provider, create a module and declare it below. The module implements
//! [`Authenticator`], and registers a [`Provider`] with `inventory::submit!` to declare its name
//! and settings. This file and `selection.rs` handle ordering, metrics, and enabling and
//! disabling for all providers. `fixed_token.rs` is a small example.

pub(crate) mod basic;
pub(crate) mod context;
pub(crate) mod database;
pub(crate) mod editor;
pub(crate) mod fixed_rules;
#[cfg(test)]
mod fixed_token;
pub(crate) mod http;
pub(crate) mod jwt;
mod nested_fields;
pub(crate) mod selection;
pub(crate) mod stored;
mod stored_fields;
mod tenant_field;
pub(crate) mod tenant_turns;
#[cfg(test)]
mod tests;
pub(crate) mod witness;
mod x509;

use std::sync::Arc;

use sluice_settings::Reader;
use sluice_storage::BoxFuture;
use sluice_telemetry::metrics::Authentications;

use super::credentials::identity::ConnectAttempt;
use super::passwords::hashing::Busy;
use context::LoginContext;
use witness::{Check, Witness};

pub(crate) use witness::AuthOutcome;

/// The result of a stored configuration. The error names the invalid field.
type Built = Result<Arc<dyn Authenticator>, String>;

/// The name of the provider in `basic.rs`.
pub(super) const BASIC: &str = "MQTT_BASIC";
pub(super) const X509: &str = "X_509";
/// SCRAM is not part of the provider order, because clients request it as their Authentication
/// Method.
pub(super) const SCRAM: &str = "SCRAM";
/// Shown in place of a provider for an anonymous client that has topic rules.
pub(super) const ANONYMOUS: &str = "ANONYMOUS";
const AUTH_ORDER_KEY: &str = "security.mqtt.auth-order";

/// Decides whether a client may connect, based on its CONNECT packet and its certificate.
///
/// Administrators enable SCRAM like any other provider, but it does not implement this trait: it
/// takes several packets, and a connected client can use it to re-authenticate (`admission/enhanced.rs`). If
/// a client requests it with the Authentication Method property, no other provider is tried.
pub(super) trait Authenticator: Send + Sync {
    /// Checks one client. Fails with `Busy` if too many clients are waiting for a check.
    fn authenticate<'a>(
        &'a self,
        attempt: &'a ConnectAttempt<'a>,
        context: &'a LoginContext<'a>,
    ) -> BoxFuture<'a, Result<AuthOutcome, Busy>>;

    /// Does background work while the provider is enabled, such as renewing keys. The future is
    /// dropped when an administrator disables the provider. Enabling the provider calls this again.
    fn run(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Checks that the service which decides about clients responds, if there is one.
    fn check_connection(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }

    /// Only the database provider can look a client up without its password.
    fn database(&self) -> BoxFuture<'_, Option<&database::Database>> {
        Box::pin(async { None })
    }
}

/// The registration of a provider, whether it is enabled or not.
#[derive(Debug)]
pub(super) struct Provider {
    /// The name in logs, metrics and the REST API.
    name: &'static str,
    /// The name in `security.mqtt.auth-order`.
    name_in_auth_order: &'static str,
    /// The setting that enables it.
    enabled_by: &'static str,
    /// Declares the provider's settings, in the format of `config/sluice.yml`. `None` if that file
    /// contains them.
    settings: Option<&'static str>,
    /// Reads the provider's settings, and creates the authenticator if they are complete. It does
    /// so even for a disabled provider, because an administrator can enable it while the broker
    /// runs. If `enabled`, incomplete settings are an error. May read files.
    create: fn(settings: &mut Reader<'_>, enabled: bool) -> Option<Arc<dyn Authenticator>>,
}

inventory::collect!(Provider);

/// All providers that were submitted with `inventory::submit!`, sorted by `name_in_auth_order`.
fn registered() -> Vec<&'static Provider> {
    let mut providers: Vec<&Provider> = inventory::iter::<Provider>().collect();
    providers.sort_by_key(|provider| provider.name_in_auth_order);
    providers
}

/// The name of each provider in the settings, and its name elsewhere.
pub(super) fn provider_names() -> impl Iterator<Item = (&'static str, &'static str)> {
    registered().into_iter().map(|provider| (provider.name_in_auth_order, provider.name))
}

/// The settings that providers declare in addition to those in `config/sluice.yml`.
pub fn provider_settings() -> impl Iterator<Item = &'static str> {
    registered().into_iter().filter_map(|provider| provider.settings)
}

/// A provider whose settings are complete.
#[derive(Clone)]
pub struct ConfiguredProvider {
    pub(super) name: &'static str,
    /// Whether the settings enable it, and `security.mqtt.auth-order` includes it.
    pub(super) enabled: bool,
    /// The setting that enables it.
    pub(super) enabled_by: &'static str,
    pub(super) authenticator: Arc<dyn Authenticator>,
    /// An answer of the provider holds only while this stays the same.
    configuration: Check,
    /// The metrics that count its outcomes.
    results: &'static Authentications,
}

impl std::fmt::Debug for ConfiguredProvider {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

/// For tests, which compare whole configurations. The settings of the providers are not compared.
impl PartialEq for ConfiguredProvider {
    fn eq(&self, other: &Self) -> bool {
        (self.name, self.enabled) == (other.name, other.enabled)
    }
}

impl Eq for ConfiguredProvider {}

/// Reads the settings of all providers. Returns those whose settings are complete, in the order in
/// which they are tried.
pub fn read_providers(settings: &mut Reader<'_>) -> Vec<ConfiguredProvider> {
    let providers = registered();
    let order = read_order(&providers, settings);
    let mut configured = Vec::new();
    for &Provider { name, name_in_auth_order, enabled_by, create, .. } in providers {
        let position = order.iter().position(|ordered| *ordered == name_in_auth_order);
        let is_enabled_in_settings = settings.flag(enabled_by);
        if is_enabled_in_settings && position.is_none() {
            let warning = format!("{name} is enabled, but not listed in {AUTH_ORDER_KEY}");
            settings.warnings.push(warning);
        }
        // Register the counters here, so that the metrics include disabled providers, too.
        let results = Authentications::of(name);
        let enabled = is_enabled_in_settings && position.is_some();
        if let Some(authenticator) = create(settings, enabled) {
            let configuration = Check::of(name);
            let provider = ConfiguredProvider {
                name,
                enabled,
                enabled_by,
                authenticator,
                configuration,
                results,
            };
            configured.push((position.unwrap_or(usize::MAX), provider));
        }
    }
    configured.sort_by_key(|(position, _)| *position);
    configured.into_iter().map(|(_, provider)| provider).collect()
}

/// Returns the value of `result`, or `None` if it is an error. The error is reported under `key`
/// only if the provider is enabled. A disabled provider with such an error cannot be enabled while
/// the broker runs.
fn checked<T>(
    settings: &mut Reader<'_>,
    enabled: bool,
    key: &str,
    result: Result<T, String>,
) -> Option<T> {
    if enabled { settings.checked(key, result) } else { result.ok() }
}

/// Checks that both settings in `keys` are set, or neither, and returns `None` otherwise. They name
/// the certificate and the private key with which the provider authenticates itself to an external
/// service. Like [`checked`], reports the error only for an enabled provider.
fn check_client_certificate(
    settings: &mut Reader<'_>,
    enabled: bool,
    keys: [&str; 2],
) -> Option<()> {
    let [has_certificate, has_key] = keys.map(|key| settings.text(key).is_some());
    let is_valid = has_certificate == has_key;
    if enabled && !is_valid {
        settings.report_error(&keys, "set both or neither");
    }
    is_valid.then_some(())
}

/// Returns the `name_in_auth_order` of providers, in the order in which they are tried. If
/// `security.mqtt.auth-order` has its default value, providers that it does not name are added at
/// the end.
fn read_order(providers: &[&Provider], settings: &mut Reader<'_>) -> Vec<&'static str> {
    let mut names: Vec<&str> =
        providers.iter().map(|provider| provider.name_in_auth_order).collect();
    let mut order = settings.ordered_names(AUTH_ORDER_KEY, &names);
    if settings.is_default(AUTH_ORDER_KEY) {
        names.retain(|name| !order.contains(name));
        order.extend(names);
    }
    order
}

impl ConfiguredProvider {
    pub(super) async fn authenticate(
        &self,
        attempt: &ConnectAttempt<'_>,
        context: &LoginContext<'_>,
    ) -> Result<AuthOutcome, Busy> {
        let is_outside = ![BASIC, X509].contains(&self.name);
        match context.witness {
            Witness::Record(record) if is_outside => {
                return Ok(record.answer_of(self.name, self.configuration, attempt));
            }
            Witness::Record(_) => return self.authenticator.authenticate(attempt, context).await,
            Witness::Client(checks) => {
                checks.lock().extend(is_outside.then_some(self.configuration))
            }
        }
        let outcome = self.authenticator.authenticate(attempt, context).await?;
        let counter = match outcome {
            AuthOutcome::Success(..) => &self.results.success,
            AuthOutcome::Failure(_) => &self.results.failure,
            AuthOutcome::Skipped(_) | AuthOutcome::Unavailable(_) => &self.results.skipped,
        };
        counter.inc();
        Ok(outcome)
    }
}
