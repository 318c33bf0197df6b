//! The queues as one node sees them.

use std::sync::Arc;
use std::time::Duration;

use sluice_cluster_control::{Assignment, Channel, Control, Watched};
use sluice_cluster_services::RecordNumber;
use sluice_storage::{
    BoxFuture, Leases, LogOffset, MessageRef, NearlyFull, QueueHandles, QueueSetting, StorageError,
    TenantStorage,
};

use crate::application::{ApplicationNotice, ApplicationQueues, Topics};
use crate::bundle::{Received, Receiver};
use crate::burst::OVERHEAD_BYTES;
use crate::codec::take;
use crate::device::{DeviceQueues, QueueSink};
use crate::effects::Addressee;
use crate::group::{GroupClient, GroupReply};
use crate::index_sizes::IndexSize;
use crate::owner::{self, Owners};
use crate::record::{Limits, Part};
use crate::requests::Requests;
use crate::sessions::{DecodeSession, Sessions};
use crate::settings::Settings;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Clones refer to the same node.
#[derive(Clone)]
pub struct Queues {
    requests: Requests,
    sessions: Sessions,
    devices: Arc<DeviceQueues>,
    groups: GroupClient,
    applications: ApplicationQueues,
    owners: Arc<Owners>,
    /// By partition.
    applied: Arc<[Watched<RecordNumber>]>,
}

impl Queues {
    /// Call this before [`Control::start`].
    pub fn new(
        control: &Control,
        settings: Settings,
        decode: DecodeSession,
        topics: Arc<dyn Topics>,
    ) -> Self {
        let requests = Requests::new(control.clone(), settings.into());
        let sessions = Sessions::new(control.clone(), decode);
        let groups = GroupClient::new(requests.clone());
        let applications = ApplicationQueues::new(requests.clone(), Arc::clone(&topics));
        let owners =
            Owners::new(requests.clone(), settings, sessions.clone(), groups.clone(), topics);
        let queues = Self {
            devices: Arc::new(DeviceQueues::new(requests.clone(), &settings)),
            applied: (0..requests.partitions()).map(|_| Watched::default()).collect(),
            owners: Arc::new(owners),
            requests,
            sessions,
            groups,
            applications,
        };
        queues.listen(None);
        queues
    }

    /// Call this before [`Control::start`]. The sink is dropped when the run ends.
    pub fn set_sink(&self, sink: Arc<dyn QueueSink>) {
        self.listen(Some(sink));
    }

    /// Starts writing requests. Call this after [`Control::join`].
    pub fn start(&self) {
        self.requests.start();
        let Self { requests, sessions, devices, owners, .. } = self.clone();
        self.requests.control().spawn("queue questions", async move {
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                requests.check_questions();
                devices.sweep(&sessions);
                // The owners read the same rows, and report those that they cannot decode.
                owners.close_queues().ok();
            }
        });
    }

    /// Owns a partition of the queue log.
    pub fn work(&self, assignment: Assignment) -> BoxFuture<'static, Result<(), StorageError>> {
        Box::pin(owner::work(Arc::clone(&self.owners), assignment))
    }

    /// Waits until Kafka has all requests of this node. Call this once all connections have ended.
    /// There is no time limit.
    pub async fn flush(&self) {
        self.devices.sweep_all();
        self.requests.flush().await;
    }

    pub fn tenants(&self) -> &Arc<TenantStorage> {
        self.requests.tenants()
    }

    pub fn handles(&self) -> QueueHandles {
        self.applications.handles(Arc::clone(&self.devices))
    }

    pub fn leases(&self) -> Arc<dyn Leases> {
        Arc::new(self.groups.clone())
    }

    /// Lets this node's members read the parts of their groups. Call this in a loop. All messages
    /// that were matched below the control position `routed` must be in the queue logs.
    pub async fn serve_group_parts(&self, routed: LogOffset) {
        self.groups.serve_parts(routed).await;
    }

    /// Covers the partitions that this node owns.
    pub fn nearly_full(&self) -> NearlyFull {
        self.owners.nearly_full()
    }

    /// Returns `false` if the limit is already higher, or is a property of Kafka's topics.
    pub fn raise_limit(&self, setting: QueueSetting, value: u64) -> bool {
        let mut settings = self.requests.settings().get();
        let limit = match setting {
            QueueSetting::DeviceMessages => &mut settings.limits.messages,
            QueueSetting::DeviceBytes => &mut settings.limits.bytes,
            QueueSetting::BurstBytes => &mut settings.burst_bytes,
            QueueSetting::ApplicationBytes | QueueSetting::ApplicationGroupBytes => return false,
        };
        let is_raised = std::mem::replace(limit, value) <= value;
        if is_raised {
            self.requests.settings().set(settings);
        }
        is_raised
    }

    /// For a dispatcher's next record. They leave room for the longest possible burst.
    pub fn limits(&self) -> Limits {
        let Settings { mut limits, burst_bytes, .. } = self.requests.settings().get();
        limits.messages += burst_bytes / OVERHEAD_BYTES;
        limits
    }

    /// The last record that the partition's owner has applied, as far as this node has heard. It
    /// hears of a few dozen of its own copies at once, and of fewer within half a second.
    pub fn applied(&self, partition: u32) -> RecordNumber {
        *self.applied[partition as usize].borrow()
    }

    /// Waits for a record of copies that this node has written. Cancel safe: yes.
    pub async fn wait_applied(&self, partition: u32, number: RecordNumber) {
        self.applied[partition as usize].wait_for(|now| (*now >= number).then_some(())).await;
    }

    /// Whether the partition's node has no room for it.
    pub fn is_waiting_for_memory(&self, partition: u32) -> bool {
        IndexSize::read(self.requests.control(), partition).is_ok_and(|size| size.is_waiting)
    }

    /// How many copies may collect while partitions wait for memory.
    pub fn spare_copies(&self) -> u64 {
        self.owners.spare_copies()
    }

    pub(crate) fn owners(&self) -> &Owners {
        &self.owners
    }

    pub(crate) fn requests(&self) -> &Requests {
        &self.requests
    }

    pub(crate) fn applications(&self) -> &ApplicationQueues {
        &self.applications
    }

    fn listen(&self, sink: Option<Arc<dyn QueueSink>>) {
        let (this, mut receiver) = (self.clone(), Receiver::default());
        self.requests.control().downlink().set_handler(Channel::Queues, move |from, record| {
            receiver.receive(from, &record, |partition, item| {
                this.receive(partition, item, sink.as_deref())
            })
        });
    }

    fn receive(
        &self,
        partition: u32,
        item: Received<'_>,
        sink: Option<&dyn QueueSink>,
    ) -> Result<(), StorageError> {
        match item {
            Received::Notice(Addressee::Part(part), body, payloads) => {
                self.notify(part, body, payloads, sink)?;
            }
            Received::Notice(Addressee::Question(number), body, payloads) => {
                self.requests.answered(partition, number, body, payloads);
            }
            Received::Applied(number) => {
                self.applied[partition as usize].change(|known| *known = number.max(*known));
            }
            Received::Announced => {
                self.requests.owner_announced(partition);
                self.groups.owner_announced(partition);
            }
        }
        Ok(())
    }

    fn notify(
        &self,
        part: Part,
        mut body: &[u8],
        payloads: Vec<MessageRef>,
        sink: Option<&dyn QueueSink>,
    ) -> Result<(), StorageError> {
        match part {
            Part::Devices => self.devices.receive(take(&mut body)?, payloads, sink),
            Part::Groups => self.groups.receive(take::<GroupReply>(&mut body)?, payloads),
            Part::Applications => {
                let woken = self.applications.receive(take::<ApplicationNotice>(&mut body)?);
                if let Some(((client_id, incarnation, end), sink)) = woken.zip(sink) {
                    sink.extended(&client_id, incarnation, end);
                }
            }
            Part::Partition => {
                return Err(StorageError::Damaged("a notice has no addressee".into()));
            }
        }
        Ok(())
    }
}
