//! Writes the requests of a node to the queue log, bundled across clients.
//!
//! A record that has failed is written again, with the same serial number, and before all later
//! ones. A partition therefore applies each request exactly once, in order. A *question* is a
//! request with an answer. Answers can be lost with an owner, so a question is asked again until it
//! has one.

mod lane;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::de::DeserializeOwned;
use sluice_cluster_control::{Control, Watched};
use sluice_cluster_services::{LogWriter, Topic, WriteError, write};
use sluice_limits::Adjustable;
use sluice_storage::{AppendOutcome, MessageRef, OwnLimits, Position, StorageError, TenantStorage};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use self::lane::{Answer, Lane, OnAnswer, OnStored, Unstored};
use crate::codec;
use crate::record::{Content, Header, OfPart};
use crate::settings::Settings;

/// How long a caller waits who can try again.
pub(crate) const SHORT_WAIT: Duration = Duration::from_secs(10);
/// How long a caller waits who would have to end a connection.
pub(crate) const LONG_WAIT: Duration = Duration::from_mins(1);
/// How long a request that nobody waits for collects others.
const LINGER: Duration = Duration::from_millis(10);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Clones share the requests.
#[derive(Clone)]
pub(crate) struct Requests(Arc<Inner>);

struct Inner {
    control: Control,
    settings: Adjustable<Settings>,
    own_limits: Arc<OwnLimits>,
    tenants: Arc<TenantStorage>,
    lanes: Vec<Watched<Lane>>,
    next_question: AtomicU64,
}

impl Requests {
    pub(crate) fn new(control: Control, settings: Adjustable<Settings>) -> Self {
        let lanes = (0..control.layout().queue).map(|_| Watched::default()).collect();
        let (own_limits, next_question) = (Arc::default(), AtomicU64::new(1));
        Self(Arc::new(Inner {
            control,
            settings,
            own_limits,
            tenants: Arc::default(),
            lanes,
            next_question,
        }))
    }

    /// The node's settings, including the limits that a reload has raised.
    pub(crate) fn settings(&self) -> &Adjustable<Settings> {
        &self.0.settings
    }

    pub(crate) fn own_limits(&self) -> &Arc<OwnLimits> {
        &self.0.own_limits
    }

    pub(crate) fn tenants(&self) -> &Arc<TenantStorage> {
        &self.0.tenants
    }

    pub(crate) fn start(&self) {
        for partition in 0..self.partitions() {
            let writer = LaneWriter { requests: self.clone(), partition };
            self.control().spawn("queue requests", writer.run());
        }
    }

    pub(crate) fn control(&self) -> &Control {
        &self.0.control
    }

    pub(crate) fn partitions(&self) -> u32 {
        self.0.lanes.len() as u32
    }

    pub(crate) fn partition_of(&self, name: &str) -> u32 {
        self.control().layout().queue_log_of_name(name).partition
    }

    /// Runs no callback, so the caller may hold a lock.
    pub(crate) fn send(&self, partition: u32, change: &impl OfPart) {
        self.push(partition, &encode(change, 0), true);
    }

    /// Like [`Self::send`], for a request that nobody waits for.
    pub(crate) fn send_soon(&self, partition: u32, change: &impl OfPart) {
        self.push(partition, &encode(change, 0), false);
    }

    /// Like [`Self::send`], for a small request that must be applied as of `now_ms`.
    pub(crate) fn send_as_of(&self, partition: u32, change: &impl OfPart, now_ms: u64) {
        self.lane(partition).change(|lane| lane.push_as_of(&encode(change, 0), now_ms));
    }

    /// Like [`Self::send`], for a request with a message. Waits while many others are unstored.
    pub(crate) async fn send_large(
        &self,
        partition: u32,
        change: &impl OfPart,
    ) -> Result<(), StorageError> {
        let room = self.lane(partition).wait_for(|lane| lane.has_room_for_bulk().then_some(()));
        timeout(LONG_WAIT, room).await.map_err(|_| no_answer())?;
        let request = encode(change, 0);
        self.check_size(&request)?;
        self.push(partition, &request, true);
        Ok(())
    }

    /// Reports when Kafka has the request. The callback may run at once.
    pub(crate) fn store(&self, partition: u32, change: &impl OfPart, on_stored: OnStored) {
        let (request, mut on_stored) = (encode(change, 0), Some(on_stored));
        self.lane(partition).change(|lane| {
            lane.push(&request, true, on_stored.take_if(|_| !lane.is_closed()));
        });
        if let Some(on_stored) = on_stored {
            on_stored(AppendOutcome::NotStored);
        }
    }

    /// Asks at once. Dropping the future ends the repeats.
    pub(crate) fn ask<A: DeserializeOwned + Send + 'static>(
        &self,
        partition: u32,
        change: &impl OfPart,
    ) -> Asked<A> {
        self.ask_within(partition, change, SHORT_WAIT)
    }

    pub(crate) fn ask_within<A: DeserializeOwned + Send + 'static>(
        &self,
        partition: u32,
        change: &impl OfPart,
        wait: Duration,
    ) -> Asked<A> {
        let (sender, receiver) = oneshot::channel();
        let on_answer = move |answer: Answer<'_>| drop(sender.send(decode(answer)));
        let number = self.add_question(partition, change, wait, Box::new(on_answer));
        let question = OpenQuestion { requests: self.clone(), partition, number };
        Box::pin(async move {
            let _question = question;
            receiver.await.unwrap_or_else(|_| Err(no_answer()))
        })
    }

    /// The callback may run at once.
    pub(crate) fn ask_then<A: DeserializeOwned>(
        &self,
        partition: u32,
        change: &impl OfPart,
        then: impl FnOnce(Result<A, StorageError>) + Send + 'static,
    ) {
        let on_answer = move |answer: Answer<'_>| then(decode(answer).map(|(answer, _)| answer));
        self.add_question(partition, change, LONG_WAIT, Box::new(on_answer));
    }

    pub(crate) fn answered(
        &self,
        partition: u32,
        number: u64,
        body: &[u8],
        payloads: Vec<MessageRef>,
    ) {
        let on_answer = self.lane(partition).borrow().end_question(number);
        if let Some(on_answer) = on_answer {
            on_answer(Ok((body, payloads)));
        }
    }

    pub(crate) fn owner_announced(&self, partition: u32) {
        self.lane(partition).change(|lane| lane.repeat_questions(true));
    }

    /// Call this about once per second.
    pub(crate) fn check_questions(&self) {
        for lane in &self.0.lanes {
            fail_overdue(lane);
            lane.change(|lane| lane.repeat_questions(false));
        }
    }

    /// Waits until Kafka has all requests.
    pub(crate) async fn flush(&self) {
        for lane in &self.0.lanes {
            lane.wait_for(|lane| lane.is_empty().then_some(())).await;
        }
    }

    fn lane(&self, partition: u32) -> &Watched<Lane> {
        &self.0.lanes[partition as usize]
    }

    fn push(&self, partition: u32, request: &[u8], is_urgent: bool) {
        // A record that Kafka always refuses would hold up all later ones.
        if let Err(error) = self.check_size(request) {
            return tracing::error!(partition, %error, "cannot write a request to the queue log");
        }
        let mut lane = self.lane(partition).borrow();
        let must_wake = lane.is_empty() || is_urgent && !lane.is_urgent();
        lane.push(request, is_urgent, None);
        drop(lane);
        if must_wake {
            self.lane(partition).change(|_| ());
        }
    }

    fn check_size(&self, request: &[u8]) -> Result<(), StorageError> {
        let limit = self.control().services().logs.max_record_bytes() - Header::MAX_BYTES;
        match request.len() {
            bytes if bytes <= limit => Ok(()),
            bytes => Err(StorageError::Rejected(format!(
                "a request has {bytes} bytes, but a Kafka record has room for only {limit}"
            ))),
        }
    }

    fn add_question(
        &self,
        partition: u32,
        change: &impl OfPart,
        wait: Duration,
        on_answer: OnAnswer,
    ) -> u64 {
        let number = self.0.next_question.fetch_add(1, Ordering::Relaxed);
        let request = encode(change, number);
        let refused = self.lane(partition).change(|lane| match self.check_size(&request) {
            Err(error) => Some((on_answer, error)),
            Ok(()) if lane.is_closed() || lane.is_full() => Some((on_answer, no_answer())),
            Ok(()) => {
                lane.ask(number, request, wait, on_answer);
                None
            }
        });
        if let Some((on_answer, error)) = refused {
            on_answer(Err(error));
        }
        number
    }
}

/// An answer, and the messages that accompany it.
type Asked<A> = sluice_storage::BoxFuture<'static, Result<(A, Vec<MessageRef>), StorageError>>;

pub(crate) fn encode<C: OfPart>(change: &C, question: u64) -> Vec<u8> {
    let mut request = Vec::with_capacity(96);
    codec::put(&mut request, &(C::PART, question, change));
    request
}

fn decode<A: DeserializeOwned>(answer: Answer<'_>) -> Result<(A, Vec<MessageRef>), StorageError> {
    let (mut body, payloads) = answer?;
    Ok((codec::take(&mut body)?, payloads))
}

fn no_answer() -> StorageError {
    StorageError::Unavailable("the queue's partition does not answer".into())
}

fn fail_overdue(lane: &Watched<Lane>) {
    let overdue = lane.borrow().take_overdue();
    overdue.into_iter().for_each(|on_answer| on_answer(Err(no_answer())));
}

fn complete(callbacks: Vec<OnStored>, outcome: AppendOutcome) {
    callbacks.into_iter().for_each(|on_stored| on_stored(outcome));
}

struct OpenQuestion {
    requests: Requests,
    partition: u32,
    number: u64,
}

impl Drop for OpenQuestion {
    fn drop(&mut self) {
        self.requests.lane(self.partition).borrow().end_question(self.number);
    }
}

/// The task that writes one lane. Requests collect while it waits for Kafka.
struct LaneWriter {
    requests: Requests,
    partition: u32,
}

impl LaneWriter {
    async fn run(self) {
        let (lane, logs) = (self.lane(), &self.requests.control().services().logs);
        let log = Topic::Queue.partition(self.partition);
        let mut writer = logs.writer(log);
        loop {
            if !lane.wait_for(|lane| (!lane.is_empty()).then_some(lane.is_urgent())).await {
                timeout(LINGER, lane.wait_for(|lane| lane.is_urgent().then_some(()))).await.ok();
            }
            let started = Instant::now();
            while self.write_all(&*writer).await.is_err() {
                if started.elapsed() >= LONG_WAIT {
                    complete(lane.change(Lane::take_callbacks), AppendOutcome::InDoubt);
                }
                sleep(RETRY_PAUSE).await;
                writer = logs.writer(log);
            }
        }
    }

    async fn write_all(&self, writer: &dyn LogWriter) -> Result<(), WriteError> {
        let Inner { control, settings, .. } = &*self.requests.0;
        let limits = settings.get().limits;
        let header = |new: &Unstored| Header {
            writer: control.address(),
            now_ms: new.now_ms.unwrap_or_else(|| limits.record_time_ms()),
            control: control.position(),
            limits,
            content: Content::Requests { serial: new.serial },
        };
        let records: Vec<_> =
            self.lane().borrow().seal().map(|new| header(new).with_body(&new.body)).collect();
        let writes: Vec<_> = records.into_iter().map(|record| write(writer, record)).collect();
        for written in writes {
            written.await?;
            complete(self.lane().change(Lane::stored), AppendOutcome::Stored(Position::default()));
        }
        Ok(())
    }

    fn lane(&self) -> &Watched<Lane> {
        self.requests.lane(self.partition)
    }
}

impl Drop for LaneWriter {
    fn drop(&mut self) {
        complete(self.lane().change(Lane::close), AppendOutcome::InDoubt);
        fail_overdue(self.lane());
    }
}
