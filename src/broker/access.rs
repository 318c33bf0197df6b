//! Creates the first administrator, and logs which clients can connect without authentication.

use std::io::{self, Write};
use std::time::Duration;

use sluice_accounts::FirstAdministrator;
use sluice_security::Anonymous;
use sluice_storage::cluster::Members;
use sluice_storage::{HistoryChoice, Peers};
use sluice_telemetry::LogFormat;

use super::node::Node;
use super::{login_key, token_key};
use crate::config::Config;
use crate::error::BoxError;

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Waits until an administrator account exists, creating it if this node is responsible for that.
/// Then loads the credentials file, and logs who can connect anonymously.
pub(super) async fn prepare(
    node: &Node,
    config: &Config,
    peers: Option<&Peers>,
) -> Result<(), BoxError> {
    // In a cluster, only one node creates the first account, and the others wait. Otherwise, each
    // would print a password, and only the last one would be valid.
    while !node.accounts().has_administrator()
        && peers.is_some_and(|peers| oldest(&peers.members()) != Some(&**peers.node()))
    {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    // Only an installation that has never run has no administrator.
    if !node.accounts().has_administrator() {
        let choice = HistoryChoice { is_on_by_default: true, ..HistoryChoice::default() };
        node.history_setting().change(choice).await?;
    }
    let show_password = match config.telemetry.log_format {
        LogFormat::Text => print_password,
        LogFormat::Json => print_password_as_json,
    };
    login_key::load(node.security(), config);
    node.accounts().prepare(token_key::load(config), show_password).await?;
    node.security().prepare().await?;
    log_anonymous_access(config, node.security().providers.enabled().can_authenticate());
    Ok(())
}

/// The live node that joined first. No later node can take this role while it creates the account.
fn oldest(members: &Members) -> Option<&str> {
    members.alive().min_by_key(|(_, member)| member.joined).map(|(name, _)| name)
}

/// A listener can have its own `allow_anonymous` setting. The others use the default,
/// `SECURITY_ALLOW_ANONYMOUS`.
fn log_anonymous_access(config: &Config, is_authentication_enabled: bool) {
    let listener = &config.listener;
    let security = &config.security;
    let mut some_listener_uses_default = false;
    let mut some_listener_allows = false;
    for id in listener.ids() {
        match Some(security.anonymous_access(id.name())).filter(|own| *own != security.anonymous) {
            Some(Anonymous::Allowed) => {
                some_listener_allows = true;
                tracing::warn!(
                    setting = %id.key("allow_anonymous"),
                    "anonymous access is allowed on this listener"
                );
            }
            Some(Anonymous::Loopback) => some_listener_allows = true,
            Some(Anonymous::Refused) => {}
            None => some_listener_uses_default = true,
        }
    }
    if !some_listener_uses_default {
        if !some_listener_allows && !is_authentication_enabled {
            tracing::warn!(
                "no client can connect: enable an authentication provider \
                 (SECURITY_MQTT_BASIC_ENABLED=true) or set allow_anonymous for a listener"
            );
        }
        return;
    }
    match (security.anonymous, is_authentication_enabled) {
        (Anonymous::Allowed, true) => tracing::warn!(
            "anonymous access is allowed: clients without credentials can publish and subscribe to \
             all topics (SECURITY_ALLOW_ANONYMOUS=true)"
        ),
        (Anonymous::Allowed, false) => tracing::warn!(
            "anonymous access is allowed: all clients can publish and subscribe to all topics \
             (SECURITY_ALLOW_ANONYMOUS=true)"
        ),
        (_, true) => {}
        (Anonymous::Refused, false) if some_listener_allows => {}
        (Anonymous::Refused, false) => tracing::warn!(
            "no client can connect: enable an authentication provider \
             (SECURITY_MQTT_BASIC_ENABLED=true) or set SECURITY_ALLOW_ANONYMOUS=true"
        ),
        (Anonymous::Loopback, false) => {
            if listener.tcp.iter().all(|tcp| tcp.bind.ip().is_loopback()) {
                tracing::info!(
                    "anonymous access is allowed from this machine; to authenticate clients, set \
                     SECURITY_MQTT_BASIC_ENABLED=true"
                );
            } else {
                tracing::warn!(
                    "anonymous access is allowed from this machine only; to accept remote clients, \
                     enable an authentication provider (SECURITY_MQTT_BASIC_ENABLED=true) or set \
                     SECURITY_ALLOW_ANONYMOUS=true"
                );
            }
        }
    }
}

/// Prints the password on standard output rather than in the log. systemd and Docker keep both, so
/// the console has the first user replace it.
fn print_password(administrator: &FirstAdministrator) {
    let FirstAdministrator { username, password } = administrator;
    let text = format!(
        "Created the initial admin account. This password is shown only once:\n  \
         username {username}\n  password {password}\n"
    );
    // Ignore a write error: the operator can set a new password with SECURITY_ADMIN_PASSWORD.
    io::stdout().write_all(text.as_bytes()).ok();
}

fn print_password_as_json(administrator: &FirstAdministrator) {
    let FirstAdministrator { username, password } = administrator;
    sluice_telemetry::print_as_json(|| {
        tracing::info!(
            %username,
            %password,
            "created the initial admin account; this password is shown only once"
        );
    });
}

#[cfg(test)]
mod tests {
    use sluice_storage::{LogOffset, RunId};

    use super::*;

    #[test]
    fn a_node_that_joins_does_not_create_a_second_administrator() {
        let mut members = Members::default();
        for (position, name) in (1..).zip(["b", "a", "c"]) {
            members.join(LogOffset::new(position), name, RunId::new(position));
            assert_eq!(oldest(&members), Some("b"));
        }
    }
}
