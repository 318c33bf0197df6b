//! Tells the engine about tenants, and warns when their queues run out of space.

use std::sync::Arc;

use sluice_storage::give_way::OUTSIDE;
use sluice_storage::{
    Resource, Shortage, Shortages, TenantDirectory, TenantStorage, is_integration,
};
use sluice_telemetry::problems::{Finding, MAX_PER_KIND, ProblemKind};
use sluice_tenants::Quota;

use crate::dependencies::Dependencies;

/// A longer name may have been shortened, so it is of no use in a command.
const MAX_ARGUMENT_BYTES: usize = 200;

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

/// One finding for each quota, and one for the tenant that most lacks the shared room.
pub(super) fn findings(all: &Shortages, is_cluster: bool) -> Vec<Finding> {
    let pairs = all.iter().flat_map(|(tenant, all)| all.iter().map(move |it| (tenant, it)));
    let (shared, quotas): (Vec<_>, Vec<_>) = pairs
        .filter(|(_, it)| !it.largest.is_empty())
        .partition(|(_, it)| it.resource == Resource::Shared);
    let worst = shared.into_iter().max_by_key(|(_, it)| (it.is_refusing(), it.total));
    let reported = worst.into_iter().chain(quotas).take(MAX_PER_KIND);
    reported.map(|(tenant, shortage)| finding(tenant, shortage, is_cluster)).collect()
}

/// `shortage` must name a backlog.
fn finding(tenant: &str, shortage: &Shortage, is_cluster: bool) -> Finding {
    let (subject, space, remedy) = match (shortage.resource, is_cluster) {
        (Resource::Quota, _) => (
            format!("{tenant}:{}", Quota::StoredBytes.name()),
            "their tenant's quota",
            "raise the quota `storedBytes`",
        ),
        (Resource::Shared, true) => {
            ("storage".to_owned(), "the memory for their index", "add nodes or memory")
        }
        (Resource::Shared, false) => {
            ("storage".to_owned(), "their space on the volume", "enlarge the volume")
        }
    };
    let owner = match tenant {
        OUTSIDE => "the clients outside tenants".to_owned(),
        tenant => format!("the tenant {tenant}"),
    };
    let (effect, affected) = match (shortage.drops, shortage.is_refusing()) {
        (true, _) => ("the largest will lose their oldest messages", "the subscribers"),
        (false, true) => ("messages for the largest are refused", "the publishers"),
        (false, false) => ("messages for the largest will be refused", "the publishers"),
    };
    let (percent, queue) = (shortage.percent.min(100), &shortage.largest[0]);
    let shared = match shortage.largest.len() {
        1 => "",
        _ => " A message for several queues keeps its room until it has left all of them.",
    };
    Finding::new(
        ProblemKind::QueueNearlyFull,
        format!("queues use {percent} % of {space}; {effect}, beginning with {queue:?}"),
        format!("{affected} of the largest queues of {owner}"),
        format!("{}{shared} Otherwise, {remedy}.", how_to_empty(queue)),
    )
    .about(subject)
    .critical_if(shortage.is_refusing())
    .with_clients(shortage.largest.clone())
}

fn how_to_empty(queue: &str) -> String {
    if is_integration(queue) {
        "Repair or resume the integration, or delete it and its messages with \
         `sluice ctl integrations delete NAME`."
            .to_owned()
    } else if queue.starts_with("$share/") {
        "Connect a member of the group, or delete its messages by removing each member with \
         `sluice ctl clients remove ID`."
            .to_owned()
    } else {
        let id = shell_argument(queue).unwrap_or_else(|| "ID".to_owned());
        format!(
            "Reconnect the subscriber, or delete its messages with \
             `sluice ctl clients empty-queue {id}`."
        )
    }
}

/// Clients choose their IDs, and operators paste the command. `None` if quotes cannot make the ID
/// safe in every shell.
fn shell_argument(id: &str) -> Option<String> {
    let is_safe = |c: char| c.is_alphanumeric() || " $/_-.:@#+=,".contains(c);
    let fits = id.len() <= MAX_ARGUMENT_BYTES && !id.starts_with('-');
    (fits && id.chars().all(is_safe)).then(|| format!("'{id}'"))
}

#[cfg(test)]
mod tests {
    use super::how_to_empty;

    #[test]
    fn only_a_harmless_client_id_becomes_part_of_the_command() {
        assert!(how_to_empty("$tenant/acme/c 1").ends_with("empty-queue '$tenant/acme/c 1'`."));
        let long = "c".repeat(256);
        for id in ["a'; reboot '", "`reboot`", "a\\", "--help", long.as_str()] {
            assert!(how_to_empty(id).ends_with("empty-queue ID`."), "{id}");
        }
    }
}
