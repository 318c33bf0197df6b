//! Messages to one run.
//!
//! Each run reads one partition of the downlink, from the moment that it joins. It skips the
//! records of other runs: its predecessors, and nodes that share the partition.
//!
//! Kafka does not sync the downlink (docs/decisions/052). If it loses records, their reader starts a
//! new run, which needs none of them. That is no [loss](crate::losses) of data.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sluice_cluster_services::{
    Bounds, LogId, LogReader, LogWriter, Logs, NewRecord, OnWritten, Read, ReadFrom, RecordNumber,
};
use sluice_storage::{RunId, StorageError};
use tokio::task::coop::consume_budget;

use crate::record::{decode, encode};
use crate::run::Run;
use crate::state::Address;

const MAX_HEADER_BYTES: usize = 32;

/// The part of a node that a message is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Channel {
    Routing,
    Queues,
    Calls,
}

#[derive(Serialize, Deserialize)]
struct Header {
    to: RunId,
    from: Address,
    channel: Channel,
}

type Handler = Box<dyn FnMut(Address, Bytes) -> Result<(), StorageError> + Send>;

pub struct Downlink {
    logs: Arc<dyn Logs>,
    address: Arc<OnceLock<Address>>,
    /// Until the reader takes them.
    handlers: Mutex<BTreeMap<Channel, Handler>>,
}

impl Downlink {
    pub(crate) fn new(logs: Arc<dyn Logs>) -> Self {
        Self { logs, address: Arc::default(), handlers: Mutex::default() }
    }

    pub fn sender(&self, channel: Channel) -> DownlinkSender {
        let (logs, from) = (Arc::clone(&self.logs), Arc::clone(&self.address));
        DownlinkSender { logs, from, channel, writers: Mutex::default() }
    }

    /// Call this before [`Control::start`](crate::Control::start). The handler gets the sender and
    /// the body of each message, in order. It must not block. An error stops the node.
    pub fn set_handler(
        &self,
        channel: Channel,
        handler: impl FnMut(Address, Bytes) -> Result<(), StorageError> + Send + 'static,
    ) {
        self.handlers.lock().insert(channel, Box::new(handler));
    }

    /// A record that every run skips.
    pub fn filler(from: Address) -> NewRecord {
        NewRecord::new(encode(&Header { to: RunId::new(u64::MAX), from, channel: Channel::Calls }))
    }

    pub(crate) fn address(&self) -> Address {
        own_address(&self.address)
    }

    /// Returns a reader of all messages that are sent to this run from now on.
    pub(crate) async fn open(&self, run: &Run) -> Result<Box<dyn LogReader>, StorageError> {
        let address = run.state.lock().address_of(run.settings.run).ok_or(StorageError::Fenced)?;
        let log = self.address.get_or_init(|| address).log();
        let Bounds { first, end } = self.logs.bounds(log).await?;
        // A reader notices a lost tail only once it has read a record.
        let last = RecordNumber::new(end.get() - 1).max(first);
        Ok(self.logs.reader(log, ReadFrom::Number(last)))
    }

    pub(crate) fn take_handlers(&self) -> BTreeMap<Channel, Handler> {
        std::mem::take(&mut self.handlers.lock())
    }
}

fn own_address(address: &OnceLock<Address>) -> Address {
    *address.get().expect("a run uses its address only after it has joined")
}

/// Passes messages to their handlers until the run ends.
pub(crate) async fn receive(
    run: Arc<Run>,
    mut reader: Box<dyn LogReader>,
    mut handlers: BTreeMap<Channel, Handler>,
) {
    let receive = async {
        while let Read::Records(records) = reader.next().await? {
            for record in records {
                let (Header { to, from, channel }, body) = decode(&record.value, "a record")?;
                if let Some(handle) = handlers.get_mut(&channel).filter(|_| to == run.settings.run)
                {
                    handle(from, body)?;
                }
                consume_budget().await;
            }
        }
        // If the control log has lost records too, its reader must report that first.
        run.appender.read_back().await.map(drop)
    };
    match receive.await {
        Ok(()) => {
            run.rejoin("the downlink no longer contains the next record that this node must read")
        }
        Err(error) => run.fence(&format!("this node cannot read its downlink ({error})")),
    }
}

/// Each receiver gets a prefix of the messages that were sent to it, as with a [`LogWriter`].
pub struct DownlinkSender {
    logs: Arc<dyn Logs>,
    from: Arc<OnceLock<Address>>,
    channel: Channel,
    writers: Mutex<BTreeMap<LogId, Arc<dyn LogWriter>>>,
}

impl DownlinkSender {
    /// Never blocks, so the caller must limit its pending messages.
    pub fn send(&self, to: Address, body: &[u8], on_written: OnWritten) {
        let header = Header { to: to.run(), from: own_address(&self.from), channel: self.channel };
        let mut value = encode(&header);
        value.extend_from_slice(body);
        let mut writers = self.writers.lock();
        let writer = writers.entry(to.log()).or_insert_with(|| self.logs.writer(to.log()));
        writer.append(NewRecord::new(value), on_written);
    }

    /// Whether a message has failed. Its receiver gets no more messages from this sender.
    pub fn has_failed(&self) -> bool {
        self.writers.lock().values().any(|writer| writer.has_failed())
    }

    pub fn max_body_bytes(&self) -> usize {
        self.logs.max_record_bytes() - MAX_HEADER_BYTES
    }
}
