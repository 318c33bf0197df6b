//! The *state topic*, on which both brokers retain whether the bridge is connected: 1 or 0.

use bytes::Bytes;
use sluice_mqtt::QoS;
use sluice_mqtt::codec::Will;

use super::conversion::{Publication, local_retained};
use super::remote::RemoteBroker;
use super::service::Service;
use crate::Inbox;
use crate::config_reader::ConfigReader;

pub(super) struct StateTopic {
    topic: String,
    qos: QoS,
    is_local_only: bool,
}

/// Shows the state 1 in Sluice until it is dropped.
pub(super) struct ShownAsConnected<'a> {
    state: &'a StateTopic,
    inbox: &'a dyn Inbox,
}

impl StateTopic {
    pub(super) fn read(
        settings: &mut ConfigReader<'_>,
        broker: &RemoteBroker,
        topic: Option<&str>,
    ) -> Option<Self> {
        // Cloud services close the connection of a client that publishes below `$SYS`.
        let is_cloud = broker.service() != Service::Other;
        let is_refused = is_cloud && topic.is_some_and(|topic| topic.starts_with('$'));
        let is_local_only = settings.flag("clientConfiguration.stateLocalOnly", is_refused);
        let qos = broker.max_qos().min(QoS::AtLeastOnce);
        Some(Self { topic: topic?.to_owned(), qos, is_local_only })
    }

    pub(super) fn will(&self) -> Option<Will> {
        (!self.is_local_only).then(|| Will {
            topic: self.topic.clone(),
            payload: b"0".to_vec(),
            qos: self.qos,
            retain: true,
            delay_s: 0,
            expiry_s: None,
            properties: Vec::new(),
        })
    }

    /// The message that shows the state 1 on the other broker.
    pub(super) fn announcement(&self) -> Option<Publication> {
        let message = Publication::plain(&self.topic, self.qos, Bytes::from_static(b"1"));
        (!self.is_local_only).then_some(Publication { retain: true, ..message })
    }

    pub(super) fn show_connected<'a>(&'a self, inbox: &'a dyn Inbox) -> ShownAsConnected<'a> {
        self.show(inbox, b"1");
        ShownAsConnected { state: self, inbox }
    }

    pub(super) fn show_disconnected(&self, inbox: &dyn Inbox) {
        self.show(inbox, b"0");
    }

    fn show(&self, inbox: &dyn Inbox, payload: &[u8]) {
        // Like a Will, the message is dropped and counted if Sluice cannot accept it.
        drop(inbox.publish(vec![local_retained(&self.topic, payload)]));
    }
}

impl Drop for ShownAsConnected<'_> {
    fn drop(&mut self) {
        self.state.show_disconnected(self.inbox);
    }
}
