//! Tells the engine about tenants, and warns when their queues run out of space.

use std::sync::Arc;

use sluice_storage::give_way::OUTSIDE;
use sluice_storage::{Shortage, TenantDirectory, TenantStorage};
use sluice_telemetry::problems::{Finding, ProblemKind};
use sluice_tenants::Quota;

use crate::dependencies::Dependencies;

pub(super) fn connect(dependencies: &Dependencies) -> Arc<TenantStorage> {
    let storage = dependencies.queues.session.tenant_storage().cloned().unwrap_or_default();
    // The tenants own the engine's tables.
    let [all, by_name] = [(); 2].map(|()| Arc::downgrade(dependencies.security.tenants()));
    storage.set_directory(TenantDirectory {
        has_tenants: Box::new(move || all.upgrade().is_some_and(|all| !all.is_empty())),
        quota: Box::new(move |name| {
            let quotas = by_name.upgrade()?.get(name)?.quotas();
            Some(quotas.get(Quota::StoredBytes).unwrap_or(u64::MAX))
        }),
    });
    storage
}

pub(super) fn finding(shortage: &Shortage, is_cluster: bool) -> Finding {
    let (space, remedy) = match is_cluster {
        true => ("the memory for their index", "add nodes or memory"),
        false => ("their space on the volume", "enlarge the volume"),
    };
    let loser = match shortage.first_to_lose.as_str() {
        OUTSIDE => "the clients outside tenants".to_owned(),
        tenant => format!("the tenant {tenant}"),
    };
    let percent = shortage.percent.min(100);
    Finding::new(
        ProblemKind::QueueNearlyFull,
        format!("queues use up to {percent} % of {space}; {loser} would lose messages first"),
        format!("the largest queues of {loser}, which will lose their oldest messages"),
        format!(
            "Reconnect the subscribers, remove sessions that will not return, or {remedy}. The \
             quota `storedBytes` limits the queues of a tenant."
        ),
    )
    .about("storage")
}
