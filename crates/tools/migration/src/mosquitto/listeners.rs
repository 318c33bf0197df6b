//! Selects the listeners that can be imported, and gives each a name in Sluice's configuration.

use std::collections::BTreeSet;

use super::listener::MosquittoListener;
use crate::Import;

/// Sluice accepts plain MQTT and WebSocket clients unless these listeners are disabled.
const ENABLED_BY_DEFAULT: [&str; 2] = ["tcp", "ws"];

/// Adds the settings for the listeners that can be imported, and disables Sluice's other listeners.
/// `max_packet` is the size limit for packets, if one is configured.
pub(super) fn translate(
    listeners: &mut Vec<MosquittoListener>,
    max_packet: Option<&str>,
    import: &mut Import,
) {
    // Only the first listener of each kind has environment variables. Prefer one for remote clients.
    listeners.sort_by_key(MosquittoListener::is_loopback);
    let twins: Vec<_> = listeners.iter().filter_map(MosquittoListener::ipv6_twin).collect();
    listeners.extend(twins);
    let mut names = BTreeSet::new();
    for (index, listener) in listeners.iter_mut().enumerate() {
        if let Some(reason) = listener.unsupported_reason() {
            let location = &listener.location;
            import.stops.push(format!(
                "{location}: not imported, so none of its clients can connect, because {reason}"
            ));
            continue;
        }
        listener.report(import);
        let kind = listener.kind();
        let with_port = format!("{kind}-{}", listener.port().unwrap_or(0));
        let with_index = format!("{with_port}-{index}");
        let unused = [kind.to_owned(), with_port].into_iter().find(|name| !names.contains(name));
        listener.name = unused.unwrap_or(with_index);
        names.insert(listener.name.clone());
        let mut settings = listener.translated();
        settings.extend((listener.name != kind).then(|| ("type", kind.to_owned())));
        if let Some(bytes) = max_packet {
            let key = if kind == "unix" { "max_payload_size" } else { "netty.max_payload_size" };
            settings.push((key, bytes.into()));
        }
        import.settings.extend(settings.iter().map(|(key, value)| listener.setting(key, value)));
    }
    let kinds = listeners.iter().map(MosquittoListener::kind).chain(ENABLED_BY_DEFAULT);
    let disable = |kind| (format!("listener.{kind}.enabled"), "false".to_owned());
    import.settings.extend(kinds.filter(|kind| !names.contains(*kind)).map(disable));
}
