//! The replay tasks of this node. They are kept here, so that other connections need no space for
//! them.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_delivery::HandleId;
use sluice_mqtt::TopicFilter;
use sluice_storage::Epoch;
use sluice_telemetry::task;
use tokio::task::JoinHandle;

use super::catalog::{Catalog, ReplayPermit};
use super::task::Shared;
use crate::client::conn::Conn;
use crate::dependencies::Dependencies;
use crate::state::events::Events;
use crate::state::registry::Registry;

pub(crate) struct RunningReplays {
    shared: Arc<Shared>,
    tasks: Mutex<BTreeMap<Epoch, BTreeMap<TopicFilter, JoinHandle<()>>>>,
}

impl RunningReplays {
    pub(crate) fn new(
        dependencies: &Dependencies,
        catalog: &Arc<Catalog>,
        registry: &Arc<Registry>,
        events: &Arc<Events>,
    ) -> Self {
        Self {
            shared: Shared::new(dependencies, catalog, registry, events),
            tasks: Mutex::default(),
        }
    }

    /// Starts a replay at its stored position, unless it is running. Needs the session's lock.
    pub(crate) fn start(
        &self,
        conn: &Arc<Conn>,
        handle: HandleId,
        filter: &TopicFilter,
        permit: Option<ReplayPermit>,
    ) {
        let mut tasks = self.tasks.lock();
        if conn.is_ended() {
            return;
        }
        let own = tasks.entry(conn.epoch).or_default();
        own.retain(|_, replay| !replay.is_finished());
        own.entry(filter.clone()).or_insert_with(|| {
            let shared = Arc::clone(&self.shared);
            task::spawn("replay", shared.serve(Arc::clone(conn), handle, filter.clone(), permit))
        });
    }

    /// When this returns, the replay sends and stores nothing more. Needs the session's lock.
    pub(crate) async fn stop(&self, conn: &Conn, filter: &TopicFilter) {
        let replay = self.tasks.lock().get_mut(&conn.epoch).and_then(|own| own.remove(filter));
        if let Some(replay) = replay {
            replay.abort();
            drop(replay.await);
        }
    }

    /// Removes the tasks of a connection that has ended. They finish when they have stored their
    /// positions.
    pub(crate) fn take(&self, conn: &Conn) -> Vec<JoinHandle<()>> {
        self.tasks.lock().remove(&conn.epoch).unwrap_or_default().into_values().collect()
    }
}
