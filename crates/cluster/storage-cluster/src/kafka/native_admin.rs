//! Admin requests that librdkafka supports, but the `rdkafka` crate does not. All of them block.
//!
//! The crate cannot ask for permissions, or change one setting of a topic without resetting the
//! others. It also discards the reason why Kafka refuses a new topic.
#![expect(unsafe_code, reason = "rdkafka has no safe way to send these requests")]

use std::collections::BTreeMap;
use std::ffi::{CStr, CString, c_char};
use std::time::Duration;

use rdkafka::bindings::{self as sys, rd_kafka_admin_op_t as Api};
use rdkafka::client::Client;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use sluice_outbound::kafka::Owned;

use super::health::HealthCallbacks;
use super::topic_spec::TopicSpec;

pub(super) type AclOperation = sys::rd_kafka_AclOperation_t;

/// Kafka's negative answer for a topic.
#[derive(Debug)]
pub(super) struct Refusal {
    pub(super) code: RDKafkaErrorCode,
    pub(super) reason: String,
}

impl Refusal {
    /// Whether Kafka might accept the topic with other settings.
    pub(super) fn is_about_settings(&self) -> bool {
        use RDKafkaErrorCode::{InvalidConfig, InvalidRequest, PolicyViolation};
        matches!(self.code, InvalidConfig | InvalidRequest | PolicyViolation)
    }

    /// Whether Kafka will repeat this answer until an operator changes something.
    pub(super) fn is_permanent(&self) -> bool {
        use RDKafkaErrorCode::{
            ClusterAuthorizationFailed, TopicAuthorizationFailed, UnsupportedFeature,
        };
        self.is_about_settings()
            || matches!(
                self.code,
                ClusterAuthorizationFailed | TopicAuthorizationFailed | UnsupportedFeature
            )
    }

    /// # Safety
    ///
    /// `reason` must be null or a C string.
    unsafe fn new(code: sys::rd_kafka_resp_err_t, reason: *const c_char) -> Option<Self> {
        let code = RDKafkaErrorCode::from(code);
        let reason = if reason.is_null() {
            code.to_string()
        } else {
            // SAFETY: guaranteed by the caller.
            unsafe { CStr::from_ptr(reason) }.to_string_lossy().into_owned()
        };
        (code != RDKafkaErrorCode::NoError).then_some(Self { code, reason })
    }
}

impl From<RDKafkaErrorCode> for Refusal {
    fn from(code: RDKafkaErrorCode) -> Self {
        Self { code, reason: code.to_string() }
    }
}

/// One request about one topic.
pub(super) struct Request<'a> {
    client: &'a Client<HealthCallbacks>,
    topic: CString,
    options: Owned<sys::rd_kafka_AdminOptions_t>,
    queue: Owned<sys::rd_kafka_queue_t>,
}

impl<'a> Request<'a> {
    pub(super) fn new(
        client: &'a Client<HealthCallbacks>,
        topic: &str,
        timeout: Duration,
    ) -> KafkaResult<Self> {
        let timeout_ms = i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX);
        let mut text = [0];
        // SAFETY: both objects are new, and are destroyed while `client` is still borrowed.
        unsafe {
            let native = client.native_ptr();
            let options = sys::rd_kafka_AdminOptions_new(native, Api::RD_KAFKA_ADMIN_OP_ANY);
            let options = Owned::new(options, sys::rd_kafka_AdminOptions_destroy)?;
            let queue = Owned::new(sys::rd_kafka_queue_new(native), sys::rd_kafka_queue_destroy)?;
            let text = text.as_mut_ptr();
            check(sys::rd_kafka_AdminOptions_set_request_timeout(
                options.get(),
                timeout_ms,
                text,
                1,
            ))?;
            Ok(Self { client, topic: CString::new(topic)?, options, queue })
        }
    }

    /// The operations that this client may perform on the topic. `None`: Kafka does not tell.
    pub(super) fn permissions(self) -> KafkaResult<Option<Vec<AclOperation>>> {
        let options = self.options.get();
        // SAFETY: librdkafka copies the arguments, and the result lives as long as `event`.
        unsafe {
            check_owned(sys::rd_kafka_AdminOptions_set_include_authorized_operations(options, 1))?;
            let topics = sys::rd_kafka_TopicCollection_of_topic_names(&mut self.topic.as_ptr(), 1);
            let topics = Owned::new(topics, sys::rd_kafka_TopicCollection_destroy)?;
            sys::rd_kafka_DescribeTopics(
                self.client.native_ptr(),
                topics.get(),
                options,
                self.queue.get(),
            );
            let event = self.response()?;
            let topic = only_result(&event, sys::rd_kafka_DescribeTopics_result_topics)?;
            let mut count = 0;
            let list = sys::rd_kafka_TopicDescription_authorized_operations(topic, &mut count);
            // The list is empty for an unknown topic. Otherwise, it contains at least `Describe`.
            Ok((count > 0).then(|| std::slice::from_raw_parts(list, count).to_vec()))
        }
    }

    /// Asks whether Kafka would create the topic, without creating it.
    pub(super) fn validate(self, spec: &TopicSpec) -> KafkaResult<Option<Refusal>> {
        let (native, options) = (self.client.native_ptr(), self.options.get());
        let (name, mut text) = (self.topic.as_ptr(), [0]);
        // SAFETY: librdkafka copies the arguments, and the result lives as long as `event`.
        unsafe {
            let text = text.as_mut_ptr();
            check(sys::rd_kafka_AdminOptions_set_validate_only(options, 1, text, 1))?;
            let new = sys::rd_kafka_NewTopic_new(name, spec.partitions(), spec.replicas(), text, 1);
            let new = Owned::new(new, sys::rd_kafka_NewTopic_destroy)?;
            for (key, value) in spec.settings() {
                let (key, value) = (CString::new(key.as_str())?, CString::new(value.as_str())?);
                check(sys::rd_kafka_NewTopic_set_config(new.get(), key.as_ptr(), value.as_ptr()))?;
            }
            sys::rd_kafka_CreateTopics(native, &mut new.get(), 1, options, self.queue.get());
            let event = self.response()?;
            let result = only_result(&event, sys::rd_kafka_CreateTopics_result_topics)?;
            let reason = sys::rd_kafka_topic_result_error_string(result);
            Ok(Refusal::new(sys::rd_kafka_topic_result_error(result), reason))
        }
    }

    /// Changes these settings of the topic, and keeps all others.
    pub(super) fn alter(self, changes: &BTreeMap<String, String>) -> KafkaResult<Option<Refusal>> {
        let (native, options) = (self.client.native_ptr(), self.options.get());
        let kind = sys::rd_kafka_ResourceType_t::RD_KAFKA_RESOURCE_TOPIC;
        // SAFETY: librdkafka copies the arguments, and the result lives as long as `event`.
        unsafe {
            let topic = sys::rd_kafka_ConfigResource_new(kind, self.topic.as_ptr());
            let topic = Owned::new(topic, sys::rd_kafka_ConfigResource_destroy)?;
            for (key, value) in changes {
                let (key, value) = (CString::new(key.as_str())?, CString::new(value.as_str())?);
                check_owned(sys::rd_kafka_ConfigResource_add_incremental_config(
                    topic.get(),
                    key.as_ptr(),
                    sys::rd_kafka_AlterConfigOpType_t::RD_KAFKA_ALTER_CONFIG_OP_TYPE_SET,
                    value.as_ptr(),
                ))?;
            }
            sys::rd_kafka_IncrementalAlterConfigs(
                native,
                &mut topic.get(),
                1,
                options,
                self.queue.get(),
            );
            let event = self.response()?;
            let result =
                only_result(&event, sys::rd_kafka_IncrementalAlterConfigs_result_resources)?;
            let reason = sys::rd_kafka_ConfigResource_error_string(result);
            Ok(Refusal::new(sys::rd_kafka_ConfigResource_error(result), reason))
        }
    }

    /// librdkafka answers every request with one event, at the latest after the request's timeout.
    fn response(&self) -> KafkaResult<Owned<sys::rd_kafka_event_t>> {
        // SAFETY: the queue is valid, and the caller of `rd_kafka_queue_poll` owns the event.
        unsafe {
            let event = sys::rd_kafka_queue_poll(self.queue.get(), -1);
            let event = Owned::new(event, sys::rd_kafka_event_destroy)?;
            check(sys::rd_kafka_event_error(event.get()))?;
            Ok(event)
        }
    }
}

/// # Safety
///
/// `results` must be the accessor for the kind of request that `event` answers.
unsafe fn only_result<T>(
    event: &Owned<sys::rd_kafka_event_t>,
    results: unsafe extern "C" fn(*const sys::rd_kafka_event_t, *mut usize) -> *mut *const T,
) -> KafkaResult<*const T> {
    let mut count = 0;
    // SAFETY: the accessor returns an array of `count` pointers.
    unsafe {
        let results = results(event.get(), &mut count);
        if count == 1 {
            Ok(*results)
        } else {
            Err(KafkaError::AdminOp(RDKafkaErrorCode::BadMessage))
        }
    }
}

fn check(code: sys::rd_kafka_resp_err_t) -> KafkaResult<()> {
    match code.into() {
        RDKafkaErrorCode::NoError => Ok(()),
        code => Err(KafkaError::AdminOp(code)),
    }
}

/// # Safety
///
/// `error` must be null, which means success, or be owned by the caller.
pub(super) unsafe fn check_owned(error: *mut sys::rd_kafka_error_t) -> KafkaResult<()> {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let Ok(error) = Owned::new(error, sys::rd_kafka_error_destroy) else { return Ok(()) };
        check(sys::rd_kafka_error_code(error.get()))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rdkafka::ClientConfig;
    use rdkafka::producer::{BaseProducer, Producer};
    use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};

    use super::*;
    use crate::KafkaConfig;
    use crate::kafka::KafkaSettings;
    use crate::kafka::admin::TopicAdmin;

    #[test]
    fn an_error_instead_of_the_permissions_fails_only_the_request() {
        let host: BaseProducer =
            ClientConfig::new().set("test.mock.num.brokers", "1").create().expect("starts a mock");
        let mock = host.client().mock_cluster().expect("has a mock");
        // SAFETY: `host` owns the mock cluster.
        unsafe {
            let native = sys::rd_kafka_handle_mock_cluster(host.client().native_ptr());
            sys::rd_kafka_mock_set_controller_id(native, 1);
        }
        let servers = mock.bootstrap_servers();
        let settings = KafkaSettings::new(KafkaConfig { servers, ..KafkaConfig::default() });
        let admin = TopicAdmin::new(&settings, Arc::default()).expect("creates a client");
        admin.permissions("log").expect("connects");
        let errors = [RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN; 100];
        mock.request_errors(RDKafkaApiKey::Metadata, &errors);
        admin.permissions("log").expect_err("gets the error");
        mock.clear_request_errors(RDKafkaApiKey::Metadata);
        admin.permissions("log").expect("asks again");
    }
}
