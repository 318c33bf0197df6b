//! Counts the requests to the topic service, and reports a problem while all of them fail.

use std::time::Duration;

use parking_lot::Mutex;
use sluice_telemetry::problems::{self, Finding, ProblemKind};
use sluice_telemetry::{Throttle, metrics};
use tokio::time::Instant;

/// One lost connection needs no operator.
const MIN_OUTAGE: Duration = Duration::from_secs(2);

static FAILURE_LOG: Throttle = Throttle::per_minute();

/// The time of the first failure since the last answer.
#[derive(Default)]
pub(super) struct Outage(Mutex<Option<Instant>>);

impl Outage {
    pub(super) fn record(&self, error: Option<&String>) {
        let mut since = self.0.lock();
        let Some(error) = error else {
            metrics::TOPIC_SERVICE_ANSWERED.inc();
            if since.take().is_some() {
                problems::replace(ProblemKind::TopicServiceFailing, None);
            }
            return;
        };
        metrics::TOPIC_SERVICE_FAILED.inc();
        if since.get_or_insert_with(Instant::now).elapsed() >= MIN_OUTAGE {
            problems::replace(ProblemKind::TopicServiceFailing, Some(finding(error)));
        }
        drop(since);
        if let Some(suppressed) = FAILURE_LOG.ready() {
            tracing::warn!(error, suppressed, "topic service failed");
        }
    }
}

fn finding(error: &str) -> Finding {
    Finding::new(
        ProblemKind::TopicServiceFailing,
        format!("the topic service gives no answer: {error}"),
        "clients whose topics the service decides about",
        "Check the service. Clients are told to try again, and their queues are kept. This problem \
         ends with the next answer, for example to `sluice ctl access`.",
    )
    .critical_if(true)
}
