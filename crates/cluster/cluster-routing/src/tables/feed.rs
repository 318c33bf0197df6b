//! Applies the rows of the control log to the history.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{RwLock, RwLockReadGuard};
use sluice_cluster_control::Feed;
use sluice_cluster_services::{Layout, LogId, SavedRow};
use sluice_mqtt::ClientId;
use sluice_routing::{DecodeSession, LiveMessages, SubscriptionRow};
use sluice_storage::{Batch, LogOffset, Row, StorageError, Table};
use tokio::sync::Notify;

use super::history::History;

pub(crate) struct Tables {
    history: RwLock<History>,
    decode_session: DecodeSession,
    live_messages: Arc<LiveMessages>,
    will_added: Notify,
}

impl Tables {
    pub(crate) fn new(
        layout: Layout,
        decode_session: DecodeSession,
        live_messages: Arc<LiveMessages>,
    ) -> Self {
        let history = RwLock::new(History::new(layout));
        Self { history, decode_session, live_messages, will_added: Notify::new() }
    }

    /// The control log waits for this lock, so hold it for one message at most.
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, History> {
        self.history.read()
    }

    /// Waits until a client of this log has a Will that is due above `position`. Returns the
    /// position of the newest. Cancel safe: yes.
    pub(crate) async fn will_after(&self, log: LogId, position: LogOffset) -> LogOffset {
        loop {
            let added = self.will_added.notified();
            if let Some((due, _)) = self.read().wills_after(log, position).next_back() {
                return *due;
            }
            added.await;
        }
    }

    /// Returns the Wills that the row makes due.
    fn set(&self, position: LogOffset, row: &Row) -> Result<Vec<Arc<Batch>>, StorageError> {
        let value = row.value.as_deref();
        match row.table {
            Table::Sessions => {
                let id = std::str::from_utf8(&row.key)
                    .map(ClientId::new)
                    .map_err(|_| StorageError::Damaged("invalid session key".into()))?;
                let route = value.map(|value| (self.decode_session)(&id, value)).transpose()?;
                self.history.write().set_session(position, id, route.as_ref());
                Ok(route.map(|route| route.due_wills).unwrap_or_default())
            }
            Table::Subscriptions => {
                let (id, filter) = SubscriptionRow::parse_key(&row.key)?;
                let row = value.map(SubscriptionRow::decode).transpose()?;
                self.history.write().set_subscription(position, id, filter, row);
                Ok(Vec::new())
            }
            _ => Ok(Vec::new()),
        }
    }

    fn add_will(&self, position: LogOffset, will: Arc<Batch>) {
        self.live_messages.offer(&will);
        self.history.write().add_will(position, will);
        self.will_added.notify_waiters();
    }
}

impl Feed for Tables {
    fn load(&self, saved: &SavedRow) -> Result<(), StorageError> {
        // Saved rows are not above the floor, so their Wills have been routed.
        self.set(LogOffset::ZERO, &saved.row).map(drop)
    }

    fn change(&self, position: LogOffset, row: &Row) -> Result<(), StorageError> {
        self.set(position, row)?.into_iter().for_each(|will| self.add_will(position, will));
        Ok(())
    }

    /// Like a Will, these messages are routed when the control position passes them.
    fn messages(&self, position: LogOffset, body: &[u8]) -> Result<(), StorageError> {
        self.add_will(position, Arc::new(Batch::parse(Bytes::copy_from_slice(body))?));
        Ok(())
    }

    fn floor(&self, floor: LogOffset) {
        self.history.write().raise_floor(floor);
    }
}
