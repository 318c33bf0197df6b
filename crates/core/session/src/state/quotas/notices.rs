//! Names a reached quota in timelines and problems.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_events::history::{ClientEvent, ClientEventKind};
use sluice_mqtt::ClientId;
use sluice_mqtt::mount::TenantName;
use sluice_telemetry::clock;
use sluice_telemetry::problems::{Finding, MAX_PER_KIND, ProblemKind};
use sluice_tenants::{Quota, Tenant};

use crate::state::events::Events;

/// For each tenant and quota, so that one tenant cannot displace the events of the others.
const CLIENTS_PER_MINUTE: usize = 10;

pub(super) struct Notices {
    events: Arc<Events>,
    reached: Mutex<BTreeMap<(TenantName, Quota), Reached>>,
}

#[derive(Default)]
struct Reached {
    last_ms: u64,
    /// Those of the minute of `last_ms`.
    clients: Vec<ClientId>,
}

impl Notices {
    pub(super) fn new(events: &Arc<Events>) -> Self {
        Self { events: Arc::clone(events), reached: Mutex::default() }
    }

    pub(super) fn note(&self, tenant: &Tenant, quota: Quota, client: Option<&ClientId>) {
        let mut all = self.reached.lock();
        let Reached { last_ms, clients } = all.entry((tenant.name().clone(), quota)).or_default();
        let now_ms = clock::steady_ms();
        if std::mem::replace(last_ms, now_ms) / 60_000 != now_ms / 60_000 {
            clients.clear();
        }
        let client =
            client.filter(|id| clients.len() < CLIENTS_PER_MINUTE && !clients.contains(id));
        let Some(client) = client else { return };
        clients.push(client.clone());
        drop(all);
        // A refused CONNECT or SUBSCRIBE has an event of its own.
        if !matches!(quota, Quota::Connections | Quota::Sessions | Quota::Subscriptions) {
            self.events.record_event(ClientEvent {
                reason: Some(format!("{quota}: {}", effect(quota)).into()),
                ..self.events.event(ClientEventKind::QuotaReached, client)
            });
        }
    }

    pub(super) fn findings(&self, window_ms: u64) -> Vec<Finding> {
        let (mut all, now_ms) = (self.reached.lock(), clock::steady_ms());
        all.retain(|_, reached| now_ms.saturating_sub(reached.last_ms) < window_ms);
        let finding = |((tenant, quota), reached): (&(TenantName, Quota), &Reached)| {
            let name = quota.name();
            Finding::new(
                ProblemKind::TenantQuota,
                format!("the tenant {tenant} has reached its quota {name}: {}", effect(*quota)),
                format!("the clients of the tenant {tenant}"),
                format!("Ask the tenant to use less, or raise its quota `{name}`."),
            )
            .about(format!("{tenant}:{name}"))
            .with_clients(reached.clients.iter().map(ClientId::to_string).collect())
        };
        all.iter().take(MAX_PER_KIND).map(finding).collect()
    }
}

fn effect(quota: Quota) -> &'static str {
    match quota {
        Quota::Connections | Quota::Sessions => "new clients are refused",
        Quota::Subscriptions => "new subscriptions are refused",
        Quota::MessagesPerSecond | Quota::BytesPerSecond => {
            "publishers and retained messages have to wait"
        }
        Quota::RequestsPerSecond => "clients have to wait to connect or subscribe",
        Quota::RetainedMessages => "no further topic can retain a message",
        Quota::DelayedMessages => "delayed messages are refused",
        Quota::QueueLength => "full queues drop their oldest messages",
        Quota::StoredBytes => "messages for the largest queues are refused",
    }
}
