//! What the clients of one tenant must and may receive. The model knows of no other tenant, so it
//! reports any effect of one as a foreign, missing or repeated message.

use std::collections::{BTreeMap, BTreeSet};

use sluice_oracle::{Observation, Oracle};

use crate::support::{Publish, matches};

/// The devices from this number on subscribe only to a shared group, and count as one recipient.
pub(super) const GROUP: usize = 3;

/// What the broker promises about a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Promise {
    /// It follows the earlier messages of this device with the same topic and QoS.
    InOrder(usize),
    Once,
    /// A crash can cancel it, or publish it again.
    Nothing,
}

#[derive(Debug, Default)]
pub(super) struct Message {
    pub(super) topic: String,
    pub(super) payload: String,
    pub(super) qos: u8,
    is_published: bool,
    /// The stream and the number of each recipient's promised copy.
    copies: BTreeMap<usize, (String, u64)>,
    /// The recipients that may get it.
    audience: BTreeSet<usize>,
}

#[derive(Default)]
pub(super) struct Model {
    pub(super) tenant: String,
    /// Whether no connection or node fails, so that even QoS 0 loses nothing.
    pub(super) is_lossless: bool,
    pub(super) messages: Vec<Message>,
    /// The QoS of each device's filters, without a group's prefix.
    subscriptions: BTreeMap<(usize, String), u8>,
    /// The messages of a stream must arrive in order.
    streams: BTreeMap<String, Oracle>,
    retained: BTreeMap<String, usize>,
    cleared: BTreeSet<String>,
    /// The retained messages of all subscriptions so far, and whether their device has got them.
    retained_copies: BTreeMap<(usize, usize), bool>,
}

impl Model {
    pub(super) fn new(tenant: &str) -> Self {
        Self { tenant: tenant.to_owned(), ..Self::default() }
    }

    /// Returns the ID of a new message, which nobody may receive before [`Self::publish`].
    pub(super) fn prepare(&mut self, topic: &str, qos: u8) -> usize {
        let (id, topic) = (self.messages.len(), topic.to_owned());
        let payload = format!("{} {id}", self.tenant);
        self.messages.push(Message { topic, payload, qos, ..Message::default() });
        id
    }

    pub(super) fn publish(&mut self, id: usize, promise: Promise) {
        let Message { topic, qos, is_published, copies, audience, .. } = &mut self.messages[id];
        *is_published = true;
        let mut recipients = BTreeMap::<usize, u8>::new();
        for ((device, filter), granted) in &self.subscriptions {
            if matches(filter, topic) {
                let highest = recipients.entry(GROUP.min(*device)).or_default();
                *highest = (*highest).max((*qos).min(*granted));
            }
        }
        for (recipient, copy_qos) in recipients {
            audience.insert(recipient);
            let source = match promise {
                Promise::Nothing => continue,
                _ if copy_qos == 0 && !self.is_lossless => continue,
                Promise::InOrder(device) if recipient != GROUP => format!("device {device}"),
                Promise::InOrder(_) | Promise::Once => format!("message {id}"),
            };
            let stream = format!("{source} to {recipient}: {topic}, QoS {qos} as {copy_qos}");
            let oracle = self.streams.entry(stream.clone()).or_default();
            let number = oracle.send();
            oracle.ack(number);
            copies.insert(recipient, (stream, number));
        }
    }

    pub(super) fn retain(&mut self, id: usize) {
        self.retained.insert(self.messages[id].topic.clone(), id);
    }

    pub(super) fn clear_retained(&mut self, topic: &str) {
        self.retained.remove(topic);
        self.cleared.insert(topic.to_owned());
    }

    pub(super) fn subscribe(&mut self, device: usize, filter: &str, qos: u8) {
        self.subscriptions.insert((device, filter.to_owned()), qos);
        for (id, message) in self.messages.iter_mut().enumerate() {
            if message.is_published && matches(filter, &message.topic) {
                // The broker may not have routed it yet.
                message.audience.insert(device.min(GROUP));
                if device < GROUP && self.retained.get(&message.topic) == Some(&id) {
                    self.retained_copies.insert((device, id), false);
                }
            }
        }
    }

    /// Returns whether the subscription existed.
    pub(super) fn unsubscribe(&mut self, device: usize, filter: &str) -> bool {
        self.subscriptions.remove(&(device, filter.to_owned())).is_some()
    }

    pub(super) fn end_session(&mut self, device: usize) {
        self.subscriptions.retain(|(owner, _), _| *owner != device);
    }

    pub(super) fn receive(&mut self, device: usize, publish: &Publish) -> Result<(), &'static str> {
        let (topic, payload, recipient) = (publish.topic(), publish.payload(), device.min(GROUP));
        if payload.is_empty() && self.cleared.contains(&topic) {
            return Ok(());
        }
        let id = self.messages.iter().position(|message| message.payload == payload);
        let id = id.ok_or("not of this tenant")?;
        let message = &self.messages[id];
        if topic != message.topic {
            return Err("wrong topic");
        }
        if !message.audience.contains(&recipient) {
            return Err("not published to this device");
        }
        match self.retained_copies.get_mut(&(device, id)) {
            Some(has_arrived) => *has_arrived = true,
            None if publish.retain => return Err("not the retained message"),
            None => {}
        }
        let copy = message.copies.get(&recipient).filter(|_| !publish.retain);
        let Some((stream, number)) = copy else { return Ok(()) };
        // A group can give a message to a second member, to which it is new.
        let may_repeat = publish.qos == 1 && (publish.dup || recipient == GROUP);
        match self.streams.get_mut(stream).unwrap().receive(*number).unwrap() {
            Observation::Late => Err("reordered"),
            Observation::Duplicate if !may_repeat => Err("duplicated"),
            Observation::InOrder | Observation::Duplicate => Ok(()),
        }
    }

    /// Describes a promised copy that has not arrived.
    pub(super) fn missing(&self) -> Option<String> {
        let live = self.streams.iter().find(|(_, oracle)| oracle.counts().lost > 0);
        live.map(|(stream, oracle)| format!("{stream}: {:?}", oracle.counts())).or_else(|| {
            let ((device, id), _) = self.retained_copies.iter().find(|(_, arrived)| !**arrived)?;
            Some(format!("retained message {id} to {device}"))
        })
    }

    /// The number of promised copies that have arrived.
    pub(super) fn delivered(&self) -> u64 {
        self.streams.values().map(|oracle| oracle.counts().ok).sum()
    }
}

#[test]
fn the_model_notices_each_kind_of_fault() {
    let mut model = Model::new("a");
    model.subscribe(0, "t", 2);
    (0..4).for_each(|_| _ = model.prepare("t", 2));
    (0..3).for_each(|id| model.publish(id, Promise::InOrder(1)));
    for (device, topic, payload, retain, expected) in [
        (0, "t", "b 0", false, Err("not of this tenant")),
        (0, "t", "", false, Err("not of this tenant")),
        (0, "a/t", "a 0", false, Err("wrong topic")),
        (1, "t", "a 0", false, Err("not published to this device")),
        (0, "t", "a 3", false, Err("not published to this device")),
        (0, "t", "a 0", true, Err("not the retained message")),
        (0, "t", "a 1", false, Ok(())),
        (0, "t", "a 1", false, Err("duplicated")),
        (0, "t", "a 0", false, Err("reordered")),
    ] {
        let (topic, payload, properties) = (topic.into(), payload.into(), Default::default());
        let publish = Publish { dup: true, qos: 2, retain, topic, id: 1, properties, payload };
        assert_eq!(model.receive(device, &publish), expected);
    }
    assert!(model.missing().unwrap().contains("lost: 1"));
}
