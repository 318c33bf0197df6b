//! Acts on the needs that Kafka and Redis do not meet: refuses a first start that would lose data,
//! and otherwise reports them as problems, and in the log, the metrics and the health check.

use std::collections::BTreeSet;
use std::time::Duration;

use sluice_admin::Component;
use sluice_storage::StorageError;
use sluice_storage_cluster::UnmetNeed;
use sluice_storage_cluster::kafka::{KafkaNeeds, KafkaSettings};
use sluice_storage_cluster::redis::RedisNeeds;
use sluice_telemetry::problems::{self, Finding, ProblemKind};
use sluice_telemetry::{metrics, task};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::engine::blocking;

/// An unchanged warning is repeated after this many checks.
const CHECKS_PER_WARNING: u64 = 4;

type Outcome = Result<Vec<UnmetNeed>, StorageError>;

/// The result of the last successful check of each service.
#[derive(Clone)]
pub(super) struct Needs {
    kafka: Vec<UnmetNeed>,
    redis: Vec<UnmetNeed>,
}

impl Needs {
    /// Fails only for a new cluster. Keeping an existing one down would not protect its data.
    pub(super) fn at_start(
        is_new_cluster: bool,
        kafka: Outcome,
        redis: Outcome,
    ) -> Result<Self, StorageError> {
        if !is_new_cluster {
            return Ok(Self {
                kafka: checked("Kafka", kafka).unwrap_or_default(),
                redis: checked("Redis", redis).unwrap_or_default(),
            });
        }
        let needs = Self { kafka: kafka?, redis: redis? };
        match describe(needs.all().filter(|need| need.destroys_data())) {
            None => Ok(needs),
            Some(text) => Err(StorageError::Rejected(format!(
                "a new cluster does not start with settings that destroy data: {text}"
            ))),
        }
    }

    fn all(&self) -> impl Iterator<Item = &UnmetNeed> {
        self.kafka.iter().chain(&self.redis)
    }

    fn ids(&self) -> BTreeSet<&'static str> {
        self.all().map(UnmetNeed::id).collect()
    }

    /// Several topics or servers can lack the same thing.
    fn finding(&self, id: &str) -> Option<Finding> {
        let needs = || self.all().filter(|need| need.id() == id);
        let summary = describe(needs().map(UnmetNeed::problem))?;
        let remedy = describe(needs().map(UnmetNeed::remedy).collect::<BTreeSet<_>>().into_iter())?;
        let advice = format!("To correct it: {remedy}");
        let finding = Finding::new(ProblemKind::UnmetNeed, summary, "the whole cluster", advice);
        Some(finding.about(id).critical_if(needs().any(UnmetNeed::destroys_data)))
    }

    fn report(&self, warns: bool) {
        let findings = self.ids().into_iter().filter_map(|id| self.finding(id));
        problems::replace(ProblemKind::UnmetNeed, findings);
        for need in self.all().filter(|_| warns) {
            tracing::warn!(
                need = need.id(),
                destroys_data = need.destroys_data(),
                problem = need.problem(),
                remedy = need.remedy(),
                "Kafka or Redis does not meet a need"
            );
        }
        let count = |destroys| self.all().filter(|need| need.destroys_data() == destroys).count();
        metrics::UNMET_NEEDS_DESTROYING_DATA.set(count(true) as i64);
        metrics::UNMET_NEEDS_OTHER.set(count(false) as i64);
    }
}

fn describe(needs: impl Iterator<Item = impl ToString>) -> Option<String> {
    let texts: Vec<String> = needs.map(|need| need.to_string()).collect();
    (!texts.is_empty()).then(|| texts.join("; "))
}

/// A failed check is not a warning, because the storage engine reports outages itself.
fn checked(service: &str, outcome: Outcome) -> Option<Vec<UnmetNeed>> {
    outcome.inspect_err(|error| tracing::info!(%error, "cannot check {service}; will retry")).ok()
}

/// Repeats the checks until it is dropped, and at once if a reload changes their settings.
pub(super) struct Monitor {
    needs: watch::Receiver<Needs>,
    task: JoinHandle<()>,
}

impl Monitor {
    pub(super) fn start(
        mut needs: Needs,
        kafka: KafkaNeeds,
        mut settings: watch::Receiver<KafkaSettings>,
        redis: RedisNeeds,
        interval: Duration,
    ) -> Self {
        needs.report(true);
        let (sender, receiver) = watch::channel(needs.clone());
        let task = task::spawn("service checks", async move {
            for check in 1_u64.. {
                tokio::select! {
                    () = tokio::time::sleep(interval) => {}
                    Ok(()) = settings.changed() => {}
                }
                let kafka = kafka.with_settings(settings.borrow_and_update().clone());
                let (kafka, redis) = tokio::join!(blocking(move || kafka.check()), redis.check());
                let before = needs.ids();
                needs = Needs {
                    kafka: checked("Kafka", kafka).unwrap_or(needs.kafka),
                    redis: checked("Redis", redis).unwrap_or(needs.redis),
                };
                if !before.is_empty() && needs.all().next().is_none() {
                    tracing::info!("Kafka and Redis meet all needs again");
                }
                needs.report(needs.ids() != before || check.is_multiple_of(CHECKS_PER_WARNING));
                sender.send_replace(needs.clone());
            }
        });
        Self { needs: receiver, task }
    }

    /// The component is never down: all nodes share the services, so a load balancer would be left
    /// without nodes. It shows only the IDs of the needs, because it is readable without a login.
    pub(super) fn health(&self) -> impl Fn() -> Component + Send + Sync + use<> {
        let needs = self.needs.clone();
        move || match describe(needs.borrow().ids().into_iter()) {
            None => Component::up("services"),
            Some(text) => Component::degraded("services", text),
        }
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        self.task.abort();
    }
}
