//! Other names by which a log filter can select a module.
//!
//! Operators write module paths in `RUST_LOG` and `sluice ctl log-level`, so the paths of a release
//! must continue to select the same lines. Log lines always show the real path.

/// An alias, and the module that it selects. When you move code that logs, add its released path,
/// unless the new path begins with it.
const ALIASES: &[(&str, &str)] = &[
    ("sluice::admin", "sluice_admin"),
    ("sluice::admin::access", "sluice_admin::api::access"),
    ("sluice::admin::backup", "sluice_admin::api::backup"),
    ("sluice::broker::drop_stats", "sluice_server::monitoring::drop_stats"),
    ("sluice_delivery::socket", "sluice_delivery::write_state"),
    ("sluice_delivery::write_state", "sluice_delivery::encoder"),
    ("sluice_routing::addressed_append", "sluice_routing::addressed::append"),
    ("sluice_routing::cluster", "sluice_cluster_routing"),
    ("sluice_routing::delayed::scheduler", "sluice_session::publish::delayed_scheduler"),
    ("sluice_routing::deliver", "sluice_routing::output::local"),
    ("sluice_routing::deliver", "sluice_routing::output::store"),
    ("sluice_routing::group_redelivery", "sluice_routing::moves::redelivery"),
    ("sluice_routing::queue_writer", "sluice_cluster_queues"),
    ("sluice_routing::retained_table", "sluice_routing::retained"),
    ("sluice_routing::shared_subscriptions", "sluice_routing::subscriptions::shares"),
    ("sluice_security", "sluice_accounts"),
    ("sluice_security::accounts::first_start", "sluice_accounts::first_start"),
    ("sluice_security::blocked", "sluice_security::blocks::list"),
    ("sluice_security::credential_store", "sluice_security::credentials::store"),
    ("sluice_security::credentials_file_sync", "sluice_security::provisioning::file_sync"),
    ("sluice_security::database_recheck", "sluice_security::login_database::recheck"),
    ("sluice_security::hashing::threads", "sluice_security::passwords::hashing::threads"),
    ("sluice_security::management", "sluice_accounts::first_start"),
    ("sluice_security::open_access", "sluice_security::provisioning::open_access"),
    ("sluice_security::provider_selection", "sluice_security::providers::selection"),
    ("sluice_server::history", "sluice_events::history"),
    ("sluice_server::history::event_list", "sluice_events::history::event_list"),
    ("sluice_server::listener", "sluice_listener"),
    ("sluice_server::listener::bind", "sluice_listener::bind"),
    ("sluice_server::listener::hibernation", "sluice_listener::hibernation"),
    ("sluice_server::listener::limits", "sluice_listener::limits"),
    ("sluice_server::listener::limits", "sluice_listener::permits"),
    ("sluice_server::listener::pending", "sluice_listener::pending"),
    ("sluice_server::listener::rate", "sluice_listener::rate"),
    ("sluice_server::listener::tls::reload", "sluice_listener::tls::reload"),
    ("sluice_server::listener::tls::ticket_keys", "sluice_listener::tls::ticket_keys"),
    ("sluice_server::listener::ws", "sluice_listener::ws"),
    ("sluice_server::session", "sluice_session"),
    ("sluice_server::session::background", "sluice_session::lifecycle::wall_clock"),
    ("sluice_server::session::background", "sluice_session::publish::flow"),
    ("sluice_server::session::claim", "sluice_session::claim::connect"),
    ("sluice_server::session::claim", "sluice_session::limits"),
    ("sluice_server::session::disconnect", "sluice_session::state::events"),
    ("sluice_server::session::drain", "sluice_session::drain"),
    ("sluice_server::session::groups", "sluice_session::lifecycle::group_returns"),
    ("sluice_server::session::handshake", "sluice_session::connection::handshake"),
    ("sluice_server::session::handshake", "sluice_session::connection::will"),
    ("sluice_server::session::inbound", "sluice_session::publish::inbound"),
    ("sluice_server::session::inbound::ack_window", "sluice_session::publish::ack_window"),
    ("sluice_server::session::large_packets", "sluice_session::connection::large_packets"),
    ("sluice_server::session::orphan_topics", "sluice_session::orphan_topics"),
    ("sluice_server::session::session_task", "sluice_session::connection::task"),
    ("sluice_server::session::sessions", "sluice_session::drain"),
    ("sluice_server::session::table_observer", "sluice_session::engine::observer"),
    ("sluice_server::session::unstored_sessions", "sluice_session::engine::unstored"),
    ("sluice_server::session::wills", "sluice_session::lifecycle::wills"),
    ("sluice_server::system_topics", "sluice_events::system_topics"),
    ("sluice_storage::pending_append", "sluice_storage::append::pending"),
    ("sluice_storage_cluster::kafka", "sluice_cluster_control"),
    ("sluice_storage_cluster::redis", "sluice_cluster_queues"),
    ("sluice_storage_embedded::history::reader", "sluice_storage_embedded::history_reader::reader"),
];

/// Returns the directives to append to a filter, so that its aliases take effect. A directive that
/// selects a module only by its real path takes precedence over the aliases of that module.
pub(crate) fn expand(filter: &str) -> Vec<String> {
    let mut directives: Vec<_> = filter.split(',').map(split_directive).collect();
    // The last directive for a module wins, so it must come from the most specific one.
    directives.sort_by_key(|(prefix, _)| prefix.len());
    let selects_only = |prefix: &str, path: &str, other: &str| {
        path.starts_with(prefix) && !other.starts_with(prefix)
    };
    let mut added = Vec::new();
    for (prefix, rest) in &directives {
        for (alias, module) in ALIASES {
            if selects_only(prefix, alias, module)
                && !directives.iter().any(|(prefix, _)| selects_only(prefix, module, alias))
            {
                added.push(format!("{module}{rest}"));
            }
        }
    }
    added
}

/// Splits `prefix[{field}]=level` after the prefix. The field and the level are optional.
fn split_directive(directive: &str) -> (&str, &str) {
    directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len()))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn every_alias_selects_an_existing_module() {
        let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        for (_, module) in ALIASES {
            let (name, inner) = module.split_once("::").unwrap_or((module, "lib"));
            let folder = name.strip_prefix("sluice_").unwrap_or("../..").replace('_', "-");
            let file = Path::new(&folder).join("src").join(inner.replace("::", "/"));
            let exists = crates.read_dir().unwrap().any(|group| {
                let path = group.unwrap().path().join(&file);
                path.with_extension("rs").exists() || path.join("mod.rs").exists()
            });
            assert!(exists, "{module}");
        }
    }

    #[test]
    fn a_filter_without_aliases_needs_no_more_directives() {
        assert!(
            expand("info,sluice=debug,sluice_delivery=trace,sluice_session,fjall=off").is_empty()
        );
    }
}
