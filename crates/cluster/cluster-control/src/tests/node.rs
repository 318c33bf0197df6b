//! A node whose workers do nothing.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use sluice_cluster_services::memory::{Connection, LinkFaults, Servers, Traffic};
use sluice_cluster_services::{Layout, Services};
use sluice_storage::{AppendOutcome, Durability, LogOffset, Row, RunId, Table, pending_append};
use tokio::runtime::Handle;

use crate::{Checkpoint, Control, Rows, Settings, startup};

pub(super) const LAYOUT: Layout = Layout { publish: 2, queue: 2 };

pub(super) async fn sleep_ms(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

/// Appends each value to the previous one, so that a table shows its whole history.
fn concatenate(_: LogOffset, rows: &Rows, row: Row) -> Option<Row> {
    let value = [rows.value(row.table, &row.key).unwrap_or_default(), row.value.clone()?].concat();
    Some(Row { value: Some(value.into()), ..row })
}

fn settings(name: &str) -> Settings {
    static NEXT_RUN: AtomicU64 = AtomicU64::new(1);
    Settings::new(name, RunId::new(NEXT_RUN.fetch_add(1, Ordering::Relaxed)), LAYOUT, concatenate)
}

/// Dropping it is a crash.
pub(super) struct Node {
    control: Control,
    pub(super) connection: Connection,
}

impl Node {
    pub(super) async fn start(servers: &Servers, name: &str) -> Self {
        let connection = servers.connect();
        Self::start_on(connection.services(), connection, name).await
    }

    pub(super) async fn start_on(services: Services, connection: Connection, name: &str) -> Self {
        Self::join(Control::open(services, settings(name)).await.unwrap(), connection).await
    }

    pub(super) async fn start_with_threads(servers: &Servers, name: &str, threads: usize) -> Self {
        let connection = servers.connect();
        let settings = Settings { row_threads: threads, ..settings(name) };
        Self::join(Control::open(connection.services(), settings).await.unwrap(), connection).await
    }

    /// Only the urgent tasks of this node use the runtime of the test.
    pub(super) async fn start_with_main_runtime(
        servers: &Servers,
        name: &str,
        main: &Handle,
    ) -> Self {
        let connection = servers.connect();
        let settings = Settings { urgent_runtime: Some(Handle::current()), ..settings(name) };
        let mut run = startup::load(connection.services(), settings).await.unwrap();
        Arc::get_mut(&mut run).unwrap().runtime = main.clone();
        Self::join(Control::of(run), connection).await
    }

    async fn join(control: Control, connection: Connection) -> Self {
        control.join().await.unwrap();
        control.start().await.unwrap();
        let idle = control.work(|assignment| {
            Box::pin(async move {
                assignment.stopped().await;
                Ok(())
            })
        });
        idle.await.unwrap();
        Self { control, connection }
    }

    /// Nodes a and b, which have run for a moment.
    pub(super) async fn pair(servers: &Servers) -> (Self, Self) {
        let nodes = (Self::start(servers, "a").await, Self::start(servers, "b").await);
        sleep_ms(1250).await;
        nodes
    }

    pub(super) fn block(&self, blocked: &'static [Traffic]) {
        self.connection.set_faults(LinkFaults { blocked, ..LinkFaults::default() });
    }

    pub(super) fn works_on_all(&self) -> bool {
        LAYOUT.worked_logs().all(|log| self.worker_of(log) == Some(self.address()))
    }

    pub(super) async fn put(&self, value: impl Into<Vec<u8>>) -> AppendOutcome {
        let row = Row { table: Table::Sessions, key: "k".into(), value: Some(value.into().into()) };
        let (callback, mut pending) = pending_append();
        self.tables().put(vec![row], Durability::Durable, callback, 0);
        pending.outcome().await
    }

    pub(super) fn value(&self) -> Vec<u8> {
        self.row(Table::Sessions, b"k").unwrap_or_default().1.into()
    }

    /// Lets the table topics reach the current position.
    pub(super) async fn raise_floor(&self) {
        let checkpoint = Checkpoint { control_position: self.position(), ..Checkpoint::default() };
        for log in LAYOUT.worked_logs() {
            self.save_checkpoint(log, checkpoint.clone()).await.unwrap();
        }
        sleep_ms(3000).await;
    }
}

impl Deref for Node {
    type Target = Control;

    fn deref(&self) -> &Control {
        &self.control
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.connection.crash();
        self.control.abort();
    }
}
