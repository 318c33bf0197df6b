//! A librdkafka client for the logs, with the calls that the `rdkafka` crate lacks.
//!
//! The crate reveals neither a record's leader epoch nor the partition of an error. Its `poll`
//! cannot be interrupted. It also cannot read partitions without a consumer group, or report
//! throttling.
#![expect(unsafe_code, reason = "rdkafka has no safe way to make these calls")]

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::ptr::{null, null_mut};
use std::sync::Arc;
use std::time::Duration;

use rdkafka::bindings::{self as sys, rd_kafka_vtype_t as Field, rd_kafka_vu_s__bindgen_ty_1 as V};
use rdkafka::client::Client;
use rdkafka::config::{ClientConfig, RDKafkaLogLevel};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::types::RDKafkaType;
use sluice_cluster_services::{LogId, NewRecord, RecordNumber, Topic};
use sluice_outbound::kafka::{Owned, Watched};
use sluice_storage::StorageError;

use crate::kafka::format::CONTROL_HEADER;
use crate::kafka::health::{HealthCallbacks, KafkaHealth, log_line, unavailable};
use crate::kafka::native_admin::check_owned;
use crate::kafka::settings::{KafkaSettings, log_client_id};

const HEADER_NAME: &CStr = c"sluice";
/// The syslog level "info".
const INFO_LEVEL: i32 = 6;

/// A producer or a consumer. Dropping it discards the records that it has not sent.
pub(super) struct LogClient {
    queue: Owned<sys::rd_kafka_queue_t>,
    topics: Vec<TopicHandle>,
    health: Arc<KafkaHealth>,
    /// Must be dropped after the handles above.
    client: Watched<Client<HealthCallbacks>>,
}

// SAFETY: librdkafka's clients, queues and topics are thread-safe.
unsafe impl Send for LogClient {}
// SAFETY: as above.
unsafe impl Sync for LogClient {}

struct TopicHandle {
    topic: Topic,
    name: CString,
    native: Owned<sys::rd_kafka_topic_t>,
}

/// Something that has happened in one log.
pub(super) enum Event<'a> {
    /// The outcome of the [`LogClient::send`] with this tag.
    Answer {
        tag: usize,
        outcome: Result<RecordNumber, RDKafkaErrorCode>,
    },
    /// `content` is the key and the value, or `None` if another program wrote the record.
    Record {
        number: RecordNumber,
        term: u32,
        content: Option<(&'a [u8], &'a [u8])>,
    },
    /// There is no record with this number yet.
    End(RecordNumber),
    FetchError(RDKafkaErrorCode),
}

impl LogClient {
    /// Does not wait for Kafka, but starts to look up the leaders of `topics`.
    pub(super) fn new(
        kind: RDKafkaType,
        mut config: ClientConfig,
        settings: &KafkaSettings,
        topics: &[Topic],
        health: &Arc<KafkaHealth>,
    ) -> Result<Self, StorageError> {
        config.set("client.id", log_client_id(&config, topics));
        // SAFETY: all handles are new, and are destroyed before their client.
        let create = || unsafe {
            let client = Watched::open(&config, |config| {
                let native = config.create_native_config()?;
                let events = sys::RD_KAFKA_EVENT_DR | sys::RD_KAFKA_EVENT_ERROR;
                sys::rd_kafka_conf_set_events(native.ptr(), events);
                sys::rd_kafka_conf_set_throttle_cb(native.ptr(), Some(on_throttle));
                Client::new(config, native, kind, HealthCallbacks(Arc::clone(health)))
            })?;
            let queue = sys::rd_kafka_queue_get_main(client.native_ptr());
            let queue = Owned::new(queue, sys::rd_kafka_queue_destroy)?;
            let handle = |&topic| {
                let name = CString::new(settings.log_topic(topic))?;
                let native =
                    sys::rd_kafka_topic_new(client.native_ptr(), name.as_ptr(), null_mut());
                let native = Owned::new(native, sys::rd_kafka_topic_destroy)?;
                Ok(TopicHandle { topic, name, native })
            };
            let topics = topics.iter().map(handle).collect::<KafkaResult<_>>()?;
            Ok(Self { queue, topics, health: Arc::clone(health), client })
        };
        create().map_err(|error| unavailable("cannot create a Kafka client", &error))
    }

    fn handle(&self, log: LogId) -> &TopicHandle {
        let handle = self.topics.iter().find(|handle| handle.topic == log.topic);
        handle.expect("a client is only used for its own topics")
    }

    /// Enqueues a copy of the record.
    pub(super) fn send(&self, log: LogId, record: &NewRecord, tag: usize) -> KafkaResult<()> {
        // Kafka takes a null value as a deletion.
        let memory = |bytes: &[u8]| {
            let ptr = if bytes.is_empty() { null_mut() } else { bytes.as_ptr().cast_mut().cast() };
            V { mem: sys::rd_kafka_vu_s__bindgen_ty_1__bindgen_ty_1 { ptr, size: bytes.len() } }
        };
        let header = sys::rd_kafka_vu_s__bindgen_ty_1__bindgen_ty_2 {
            name: HEADER_NAME.as_ptr(),
            val: CONTROL_HEADER.as_ptr().cast(),
            size: CONTROL_HEADER.len() as isize,
        };
        let fields = [
            (Field::RD_KAFKA_VTYPE_RKT, V { rkt: self.handle(log).native.get() }),
            (Field::RD_KAFKA_VTYPE_PARTITION, V { i32_: log.partition as i32 }),
            (Field::RD_KAFKA_VTYPE_MSGFLAGS, V { i: sys::RD_KAFKA_MSG_F_COPY }),
            (Field::RD_KAFKA_VTYPE_KEY, memory(&record.key)),
            (Field::RD_KAFKA_VTYPE_VALUE, memory(&record.value)),
            (Field::RD_KAFKA_VTYPE_OPAQUE, V { ptr: tag as *mut c_void }),
            (Field::RD_KAFKA_VTYPE_HEADER, V { header }),
        ];
        let fields = fields.map(|(vtype, u)| sys::rd_kafka_vu_t { vtype, u });
        let count = if log == LogId::CONTROL { fields.len() } else { fields.len() - 1 };
        // SAFETY: each value has the type that its field requires, and librdkafka copies the bytes.
        unsafe {
            check_owned(sys::rd_kafka_produceva(self.client.native_ptr(), fields.as_ptr(), count))
        }
    }

    /// Sends the enqueued records now. Blocks until another thread has polled all their answers.
    pub(super) fn flush(&self, timeout: Duration) {
        // SAFETY: the client is valid.
        unsafe { sys::rd_kafka_flush(self.client.native_ptr(), timeout.as_millis() as i32) };
    }

    /// After a fatal error, a producer sends nothing more.
    pub(super) fn fatal_error(&self) -> Option<(RDKafkaErrorCode, String)> {
        self.client.fatal_error()
    }

    /// The caller must [stop](Self::stop_fetching) before it starts again, or drops the client.
    pub(super) fn start_fetching(&self, log: LogId, from: RecordNumber) {
        let (topic, offset) = (self.handle(log).native.get(), offset_of(from) as i64);
        // SAFETY: the handles are valid. The call fails only for negative arguments.
        unsafe {
            sys::rd_kafka_consume_start_queue(topic, log.partition as i32, offset, self.queue.get())
        };
    }

    /// Also discards the records that were fetched but not polled. Does not wait for Kafka.
    pub(super) fn stop_fetching(&self, log: LogId) {
        // SAFETY: the handle is valid.
        unsafe { sys::rd_kafka_consume_stop(self.handle(log).native.get(), log.partition as i32) };
    }

    /// The end of the log according to the last fetch response.
    pub(super) fn fetched_end(&self, log: LogId) -> Option<RecordNumber> {
        let (client, name) = (self.client.native_ptr(), self.handle(log).name.as_ptr());
        let (partition, mut low, mut high) = (log.partition as i32, -1, -1);
        // SAFETY: all pointers are valid.
        unsafe {
            sys::rd_kafka_get_watermark_offsets(client, name, partition, &mut low, &mut high)
        };
        u64::try_from(high).ok().map(number_at)
    }

    /// Makes the current [`Self::poll`] return, or else the next one that finds nothing.
    pub(super) fn interrupt(&self) {
        // SAFETY: the queue is valid.
        unsafe { sys::rd_kafka_queue_yield(self.queue.get()) }
    }

    /// Handles one event of librdkafka. Returns `false` if there was none.
    pub(super) fn poll(&self, timeout: Duration, mut visit: impl FnMut(LogId, Event<'_>)) -> bool {
        // SAFETY: the caller of `rd_kafka_queue_poll` owns the event, which owns its messages and
        // texts. Each accessor matches the event's type.
        unsafe {
            let event = sys::rd_kafka_queue_poll(self.queue.get(), timeout.as_millis() as i32);
            let Ok(event) = Owned::new(event, sys::rd_kafka_event_destroy) else { return false };
            match sys::rd_kafka_event_type(event.get()) {
                kind @ (sys::RD_KAFKA_EVENT_DR | sys::RD_KAFKA_EVENT_FETCH) => {
                    while let Some(message) = sys::rd_kafka_event_message_next(event.get()).as_ref()
                    {
                        let log =
                            self.log(sys::rd_kafka_topic_name(message.rkt), message.partition);
                        let is_answer = kind == sys::RD_KAFKA_EVENT_DR;
                        visit(log, if is_answer { answer(message) } else { record(log, message) });
                    }
                }
                sys::RD_KAFKA_EVENT_ERROR => {
                    let code = RDKafkaErrorCode::from(sys::rd_kafka_event_error(event.get()));
                    let place = sys::rd_kafka_event_topic_partition(event.get());
                    if let Ok(place) = Owned::new(place, sys::rd_kafka_topic_partition_destroy) {
                        let place = &*place.get();
                        let event = if code == RDKafkaErrorCode::PartitionEOF {
                            Event::End(number_at(place.offset as u64))
                        } else {
                            Event::FetchError(code)
                        };
                        visit(self.log(place.topic, place.partition), event);
                    } else {
                        let reason = text(sys::rd_kafka_event_error_string(event.get()));
                        self.health.client_error(&KafkaError::Global(code), &reason);
                    }
                }
                sys::RD_KAFKA_EVENT_LOG => {
                    let (mut facility, mut line, mut level) = (null(), null(), 0);
                    sys::rd_kafka_event_log(event.get(), &mut facility, &mut line, &mut level);
                    let level = match level {
                        INFO_LEVEL.. => RDKafkaLogLevel::Info,
                        _ => RDKafkaLogLevel::Warning,
                    };
                    log_line(level, &text(facility), &text(line));
                }
                _ => {}
            }
        }
        true
    }

    /// # Safety
    ///
    /// `topic` must be a C string.
    unsafe fn log(&self, topic: *const c_char, partition: i32) -> LogId {
        // SAFETY: guaranteed by the caller.
        let name = unsafe { CStr::from_ptr(topic) };
        let handle = self.topics.iter().find(|handle| *handle.name == *name);
        handle.expect("a client knows only its own topics").topic.partition(partition as u32)
    }
}

/// # Safety
///
/// `context` must be that of a [`LogClient`], which `Client::new` passes to librdkafka.
unsafe extern "C" fn on_throttle(
    _client: *mut sys::rd_kafka_t,
    _broker_name: *const c_char,
    _broker_id: i32,
    millis: c_int,
    context: *mut c_void,
) {
    // SAFETY: guaranteed by the caller.
    unsafe { &*context.cast::<HealthCallbacks>() }.0.note_throttle(millis);
}

pub(super) fn number_at(offset: u64) -> RecordNumber {
    RecordNumber::new(offset + 1)
}

pub(super) fn offset_of(number: RecordNumber) -> u64 {
    number.get().saturating_sub(1)
}

fn answer(message: &sys::rd_kafka_message_t) -> Event<'_> {
    let outcome = match (message.err.into(), u64::try_from(message.offset)) {
        (RDKafkaErrorCode::NoError, Ok(offset)) => Ok(number_at(offset)),
        // Kafka has recognized a retry, but does not say where it stored the original.
        (RDKafkaErrorCode::NoError, Err(_)) => Err(RDKafkaErrorCode::DuplicateSequenceNumber),
        (code, _) => Err(code),
    };
    Event::Answer { tag: message._private as usize, outcome }
}

/// # Safety
///
/// `message` must come from a consumer.
unsafe fn record(log: LogId, message: &sys::rd_kafka_message_t) -> Event<'_> {
    // SAFETY: the message owns its key, value and headers.
    unsafe {
        let mut key = Some(bytes(message.key, message.key_len));
        if log == LogId::CONTROL {
            let (mut headers, mut value, mut size) = (null_mut(), null(), 0);
            sys::rd_kafka_message_headers(message, &mut headers);
            if !headers.is_null() {
                sys::rd_kafka_header_get_last(headers, HEADER_NAME.as_ptr(), &mut value, &mut size);
            }
            key = match bytes(value, size) {
                [] => None,
                CONTROL_HEADER => Some(&[]),
                // The conversion decodes these records.
                other_format => Some(other_format),
            };
        }
        Event::Record {
            number: number_at(message.offset as u64),
            // Services that only emulate Kafka may have no leader epochs.
            term: u32::try_from(sys::rd_kafka_message_leader_epoch(message)).unwrap_or(0),
            content: key.map(|key| (key, bytes(message.payload, message.len))),
        }
    }
}

/// # Safety
///
/// `start` must be null, or point to `length` bytes that live for `'a`.
unsafe fn bytes<'a>(start: *const c_void, length: usize) -> &'a [u8] {
    // SAFETY: guaranteed by the caller.
    if start.is_null() { &[] } else { unsafe { std::slice::from_raw_parts(start.cast(), length) } }
}

/// # Safety
///
/// `text` must be a C string.
unsafe fn text(text: *const c_char) -> String {
    // SAFETY: guaranteed by the caller.
    unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned()
}
