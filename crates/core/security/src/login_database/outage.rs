//! Reports a problem while the login database fails.

use std::sync::Arc;
use std::time::Duration;

use sluice_telemetry::problems::{self, Finding, ProblemKind};
use sluice_telemetry::{clock, metrics};

use crate::providers::selection::ProviderSelection;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// One lost connection needs no operator.
const MIN_OUTAGE_MS: u64 = 2000;

pub(crate) const UNUSABLE: &str =
    "the node cannot use the stored configuration of the database provider; see its log";

pub(crate) async fn report_outages(providers: Arc<ProviderSelection>) {
    loop {
        let error = lasting_error(&providers).await;
        metrics::LOGIN_DATABASE_FAILING.set(error.is_some().into());
        problems::replace(ProblemKind::LoginDatabaseFailing, error.as_deref().map(finding));
        if error.is_none() {
            providers.wait_for_database().await;
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn lasting_error(providers: &ProviderSelection) -> Option<String> {
    let provider = providers.database()?;
    let Some(database) = provider.database().await else {
        return Some(UNUSABLE.into());
    };
    let outage = database.outage()?;
    (clock::wall_ms().abs_diff(outage.since_ms) >= MIN_OUTAGE_MS).then_some(outage.error)
}

fn finding(error: &str) -> Finding {
    Finding::new(
        ProblemKind::LoginDatabaseFailing,
        format!("the login database fails: {error}"),
        "clients that log in through the database",
        "Check the database and the queries with `sluice ctl providers test`. Connected clients \
         keep working, and new ones are told to try again. Sluice reconnects by itself.",
    )
    .critical_if(true)
}
