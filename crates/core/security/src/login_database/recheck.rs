//! Applies changes in the login database to clients that are connected already.
//!
//! A database announces no changes, so each node looks its clients up again, in turns. An answer
//! changes the client's [`Grant`] as a change of a stored credential does. A failure changes nothing.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use sluice_telemetry::{Throttle, metrics};
use tokio::time::{Instant, sleep_until};

use crate::credentials::changed_clients::ChangedClients;
use crate::credentials::identity::Grant;
use crate::credentials::store::CredentialStore;
use crate::providers::database::{Database, Login, Standing};
use crate::providers::selection::ProviderSelection;

/// The provider's rate is the number of clients in one round.
const ROUND: Duration = Duration::from_secs(1);
/// A login waits for a connection of the pool behind at most this many checks.
const PARALLEL_CHECKS: usize = 4;

static FAILURE_LOG: Throttle = Throttle::per_minute();

/// The clients of the database, beginning with the one whose last check is the oldest. Its size is
/// proportional to the largest number of them that this node has had.
#[derive(Default)]
pub(crate) struct RecheckQueue(Mutex<VecDeque<Entry>>);

struct Entry {
    grant: Weak<Grant>,
    login: Box<Login>,
    checked_at: Instant,
}

impl Entry {
    fn grant_in_use(&self) -> Option<Arc<Grant>> {
        self.grant.upgrade().filter(|grant| !grant.is_retired())
    }
}

impl RecheckQueue {
    pub(crate) fn push(&self, grant: &Arc<Grant>, login: Box<Login>) {
        let mut entries = self.0.lock();
        if entries.len() == entries.capacity() {
            entries.retain(|entry| entry.grant_in_use().is_some());
            // Without spare room, each login could cause such a pass.
            let spare = entries.len() / 2;
            entries.reserve(spare);
        }
        let grant = Arc::downgrade(grant);
        entries.push_back(Entry { grant, login, checked_at: Instant::now() });
    }

    fn pop_due(&self, interval: Duration, now: Instant) -> Option<(Arc<Grant>, Box<Login>)> {
        let mut entries = self.0.lock();
        while entries.front()?.checked_at + interval <= now {
            let entry = entries.pop_front()?;
            if let Some(grant) = entry.grant_in_use() {
                return Some((grant, entry.login));
            }
        }
        None
    }

    /// Cancel safe: no. The clients that are being checked would never be checked again.
    async fn run_round(&self, database: &Database, started: Instant, changed: &ChangedClients) {
        let next = || {
            if started.elapsed() >= ROUND {
                return None;
            }
            let (grant, login) = self.pop_due(database.recheck_interval(), started)?;
            Some(async move {
                self.check(database, Arc::clone(&grant), login).await;
                changed.add(&grant.client_id);
            })
        };
        let checks = std::iter::from_fn(next).take(database.recheck_rate() as usize);
        stream::iter(checks).buffer_unordered(PARALLEL_CHECKS).count().await;
    }

    /// The sessions notice a revoked grant at their next periodic check.
    async fn check(&self, database: &Database, grant: Arc<Grant>, login: Box<Login>) {
        let result = match database.look_up_again(&login).await {
            Ok(Standing::Valid(rules)) if grant.set_rules(&rules).is_ok() => {
                &metrics::RECHECKS_VALID
            }
            Ok(Standing::Valid(_) | Standing::PasswordChanged) => {
                grant.revoke();
                &metrics::RECHECKS_REVOKED
            }
            Ok(Standing::Deleted) => {
                grant.revoke_as_deleted();
                grant.retire();
                &metrics::RECHECKS_REVOKED
            }
            Err(error) => {
                if let Some(suppressed) = FAILURE_LOG.ready() {
                    tracing::info!(
                        username = grant.username(),
                        error,
                        suppressed,
                        "cannot look up a client in the login database; it keeps its permissions"
                    );
                }
                &metrics::RECHECKS_FAILED
            }
        };
        result.inc();
        self.push(&grant, login);
    }

    pub(crate) async fn run(
        self: Arc<Self>,
        providers: Arc<ProviderSelection>,
        credentials: Arc<CredentialStore>,
    ) {
        loop {
            let provider = providers.wait_for_database().await;
            let started = Instant::now();
            if let Some(database) = provider.database().await
                && !database.recheck_interval().is_zero()
            {
                self.run_round(database, started, credentials.changed_clients()).await;
            }
            sleep_until(started + ROUND).await;
        }
    }
}
