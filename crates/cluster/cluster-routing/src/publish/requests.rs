//! Writes the records that come from no publisher, such as markers.

use std::sync::Arc;

use futures_util::future::try_join_all;
use sluice_cluster_control::Control;
use sluice_cluster_services::{LogId, NewRecord, RecordNumber, Topic, write};
use sluice_storage::StorageError;
use tokio::sync::oneshot;

use super::tickets::{Tickets, Waiter};
use crate::record::{Content, Entry, Ticket};
use crate::rounds::Rounds;

/// Requests need no order among themselves, so each has a writer of its own.
pub(crate) struct Requests {
    control: Control,
    tickets: Arc<Tickets>,
    /// All logs have reached this control position.
    marked: Rounds,
}

impl Requests {
    pub(crate) fn new(control: &Control, tickets: &Arc<Tickets>) -> Self {
        Self { control: control.clone(), tickets: Arc::clone(tickets), marked: Rounds::default() }
    }

    /// Raises the control position of every log to this node's. All callers that arrive while
    /// markers are on their way share the next ones. Cancel safe: yes.
    pub(crate) async fn mark_all(&self) -> Result<(), StorageError> {
        let round = async {
            let position = self.control.position();
            let marker = Entry::new(position, Content::Marker).encode();
            let logs = self.control.layout().logs(Topic::Publish).chain([LogId::RETAINED]);
            let mark = |log| write(&*self.control.services().logs.writer(log), marker.clone());
            try_join_all(logs.map(mark)).await?;
            Ok(position)
        };
        self.marked.reach(self.control.position(), round).await
    }

    /// Appends a record, and waits until the output for it and for all earlier records of its log
    /// is stored. Cancel safe: yes.
    pub(crate) async fn route(
        &self,
        log: LogId,
        content: Content,
    ) -> Result<RecordNumber, StorageError> {
        let (record, routed) = self.with_receipt(content);
        let number = write(&*self.control.services().logs.writer(log), record).await?;
        routed.await.map(|()| number)
    }

    /// Like [`Self::route`], but the caller appends the record.
    pub(crate) fn with_receipt(
        &self,
        content: Content,
    ) -> (NewRecord, impl Future<Output = Result<(), StorageError>>) {
        let (sender, receipt) = oneshot::channel();
        let number = self.tickets.open(0, Waiter::Task(sender));
        let open = CloseOnDrop(&self.tickets, number);
        let routed = async move {
            let _open = open;
            receipt.await.map_err(|_| StorageError::Unavailable("Kafka has lost a record".into()))
        };
        let ticket = Some(Ticket { node: self.control.address(), number, is_urgent: true });
        (Entry { control: self.control.position(), ticket, content }.encode(), routed)
    }

    /// Waits until the output for every record that was stored before the call is stored.
    pub(crate) async fn route_all(&self) -> Result<(), StorageError> {
        let logs = self.control.layout().logs(Topic::Publish);
        try_join_all(logs.map(|log| self.route(log, Content::Marker))).await?;
        self.route(LogId::RETAINED, Content::Marker).await.map(drop)
    }
}

struct CloseOnDrop<'a>(&'a Tickets, u64);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        self.0.close(self.1, None);
    }
}
