//! Describes the listeners for the report of this node.

use sluice_listener::{ListenerState, Listeners};
use sluice_mqtt::natural_order;
use sluice_server::monitoring::ListenerReport;

pub(super) type ListenerProbe = Box<dyn Fn() -> Vec<ListenerReport> + Send + Sync>;

pub(super) fn probe(listeners: &Listeners) -> ListenerProbe {
    let states = listeners.states();
    Box::new(move || {
        let mut reports: Vec<_> = states().into_iter().map(report).collect();
        reports.sort_by(|a, b| natural_order(&a.name, &b.name));
        reports
    })
}

fn report(state: ListenerState) -> ListenerReport {
    ListenerReport {
        name: state.id.name().to_owned(),
        r#type: state.id.kind().text().to_owned(),
        address: state.address,
        connections: state.connections,
        max_connections: state.max_connections,
        max_packet_bytes: state.max_packet_bytes,
        proxy_protocol: state.proxy,
        certificate_expires_at: state.certificate_expires_s.map(|seconds| seconds * 1000),
    }
}
