//! Reads a partition while the cluster runs. It writes nothing, so it disturbs no connection.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sluice_cluster_control::{Checkpoint, Control};
use sluice_cluster_services::{LogId, LogReader, Read, ReadFrom, Services, Topic};
use sluice_mqtt::ClientId;
use sluice_storage::{MessageRef, QueueState, StorageError};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::application::Applications;
use crate::codec::decode_message;
use crate::device::Listed;
use crate::effects::Output;
use crate::group::Groups;
use crate::owner::shelf_name;
use crate::partition::Partition;
use crate::payload_log::{Landmarks, PayloadScan};
use crate::payloads::{PayloadId, Payloads};

const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The follower must read records before the cluster deletes them.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(5);

/// A partition's state at one position of its log.
pub(crate) struct Snapshot {
    services: Services,
    log: LogId,
    shelf: String,
    state: Partition,
    /// The payloads since the checkpoint, which the owner need not have saved.
    recent: BTreeMap<PayloadId, MessageRef>,
    /// Tells whether a payload that the cache lacks has been freed since.
    follower: Mutex<Follower>,
    landmarks: Mutex<Landmarks>,
}

impl Snapshot {
    /// Includes all records that were stored before this call.
    pub(crate) async fn load(control: &Control, log: LogId) -> Result<Self, StorageError> {
        let Checkpoint { position, state, .. } = control.load_checkpoint(log).await?;
        let services = control.services().clone();
        let reader = services.logs.reader(log, ReadFrom::After(position));
        let mut follower =
            Follower { state: Partition::decode(&state)?, reader, caught_up: Instant::now() };
        let mut recent = BTreeMap::new();
        let keep = |output: Output| {
            recent.extend(output.added);
            output.freed.iter().for_each(|id| drop(recent.remove(id)));
        };
        follower.catch_up(&services, log, keep).await?;
        let state = Partition::decode(&follower.state.encode())?;
        let shelf = shelf_name(control.incarnation(), log.partition);
        let (follower, landmarks) = (Mutex::new(follower), Mutex::default());
        Ok(Self { services, log, shelf, state, recent, follower, landmarks })
    }

    pub(crate) fn devices(
        &self,
    ) -> impl Iterator<Item = (ClientId, QueueState, Vec<(Listed, PayloadId)>)> {
        self.state.devices().export(self.payloads())
    }

    pub(crate) fn groups(&self) -> &Groups {
        self.state.groups()
    }

    pub(crate) fn applications(&self) -> &Applications {
        self.state.applications()
    }

    pub(crate) fn payloads(&self) -> &Payloads {
        self.state.payloads()
    }

    /// The messages, in the order of the IDs. A message can be `None` if no queue has it any more.
    pub(crate) async fn messages(
        &self,
        ids: &[PayloadId],
    ) -> Result<Vec<Option<MessageRef>>, StorageError> {
        let mut absent: BTreeSet<_> = ids.iter().copied().collect();
        absent.retain(|id| !self.recent.contains_key(id));
        let mut found = self.read_cache(&absent).await;
        absent.retain(|id| !found.contains_key(id));
        self.forget_freed(&mut absent).await?;
        let mut landmarks = self.landmarks.lock().await;
        while let Some(oldest) = absent.first() {
            let start = landmarks.before(*oldest);
            let log = Topic::Payload.partition(self.log.partition);
            let mut scan = PayloadScan::open(&*self.services.logs, log).await?;
            scan.skip_to(start.unwrap_or_default());
            while !absent.is_empty()
                && let Some(records) = scan.next_marked(|id, at| landmarks.add(id, at)).await?
            {
                for (id, value) in records {
                    if !value.is_empty() && absent.remove(&id) {
                        found.insert(id, decode_message(&value)?);
                    }
                }
            }
            self.forget_freed(&mut absent).await?;
            if absent.is_empty() {
                break;
            }
            // Only a scan of the whole log proves a loss.
            if start.is_none() {
                return Err(StorageError::Damaged(format!("the log {log} lacks queued messages")));
            }
            *landmarks = Landmarks::default();
        }
        Ok(ids.iter().map(|id| self.recent.get(id).or(found.get(id)).cloned()).collect())
    }

    async fn read_cache(&self, ids: &BTreeSet<PayloadId>) -> BTreeMap<PayloadId, MessageRef> {
        if ids.is_empty() {
            return BTreeMap::new();
        }
        let keys = ids.iter().map(|id| id.key()).collect();
        let values = self.services.cache.get(&self.shelf, keys).await.unwrap_or_default();
        let pairs = ids.iter().zip(values);
        pairs.filter_map(|(id, value)| Some((*id, decode_message(&value?).ok()?))).collect()
    }

    async fn forget_freed(&self, ids: &mut BTreeSet<PayloadId>) -> Result<(), StorageError> {
        let mut follower = self.follower.lock().await;
        if !ids.is_empty() || follower.caught_up.elapsed() >= FOLLOW_INTERVAL {
            follower.catch_up(&self.services, self.log, drop).await?;
            ids.retain(|id| follower.state.payloads().contains(*id));
        }
        Ok(())
    }
}

struct Follower {
    state: Partition,
    reader: Box<dyn LogReader>,
    caught_up: Instant,
}

impl Follower {
    async fn catch_up(
        &mut self,
        services: &Services,
        log: LogId,
        mut applied: impl FnMut(Output),
    ) -> Result<(), StorageError> {
        let end = services.logs.bounds(log).await?.end;
        let incomplete =
            || StorageError::Unavailable(format!("cannot read the log {log} to its end"));
        while self.reader.next_number() < end {
            let read = timeout(READ_TIMEOUT, self.reader.next()).await.map_err(|_| incomplete())?;
            let Read::Records(records) = read? else { return Err(incomplete()) };
            let mut output = Output::default();
            for record in &records {
                self.state.apply(record, &mut output)?;
            }
            applied(output);
        }
        self.caught_up = Instant::now();
        Ok(())
    }
}
