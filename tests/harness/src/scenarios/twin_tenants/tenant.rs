//! The random operations of one tenant. Each changes both the broker and the model.

use std::time::Instant;

use serde_json::json;

use super::device::{Device, PASSWORD, USER};
use super::model::{GROUP, Message, Model, Promise};
use crate::operator::Operator;
use crate::support::{Broker, Level, Random, TIMEOUT, Will, wire};

const DEVICES: usize = GROUP + 2;

/// The names that both tenants use.
#[derive(Clone, Copy)]
pub(super) struct Names {
    pub(super) topics: &'static [&'static str],
    pub(super) filters: &'static [&'static str],
    /// The prefix and the filter of the shared group.
    pub(super) group: (&'static str, &'static str),
}

pub(super) struct Tenant {
    names: Names,
    random: Random,
    devices: Vec<Device>,
    pub(super) model: Model,
}

impl Tenant {
    /// Only a prefix of the user name tells the clients of two tenants apart.
    pub(super) fn create(nodes: &[Broker], name: &str, names: Names, seed: u64) -> Self {
        let operator = Operator::login(&nodes[0]);
        operator.tenant(name);
        let rules = ["#", "$app/#"].map(|filter| json!({ "action": "allow", "filter": filter }));
        let value =
            json!({ "userName": USER, "password": PASSWORD, "authRules": { "rules": rules } });
        let id = operator.tenant_credential(name, USER, &value);
        for node in &nodes[1..] {
            let (operator, path) =
                (Operator::login(node), format!("/api/mqtt/client/credentials/{id}"));
            node.eventually("the node has the credential", |_| operator.get(&path).status == 200);
        }
        let mut random = Random::seeded(seed);
        let device = |number| Device::new(number, *random.pick(&[Level::V311, Level::V5]), name);
        let devices = (0..DEVICES).map(device).collect();
        let mut tenant = Self { names, random, devices, model: Model::new(name) };
        tenant.connect_all(nodes);
        tenant.subscribe(0, ("", "#"), 2);
        tenant.subscribe(1, ("", "$app/#"), 1);
        tenant.subscribe(GROUP, names.group, 1);
        tenant
    }

    fn trace(&self, device: usize, event: &str) {
        eprintln!("{} {device}: {event}", self.model.tenant);
    }

    /// All devices must be connected, and have all their messages.
    pub(super) fn change_subscriptions(&mut self, nodes: &[Broker]) {
        for device in 0..DEVICES {
            let (filter, qos) = match device {
                GROUP.. => (self.names.group, 1),
                _ => (("", *self.random.pick(self.names.filters)), self.random.below(3)),
            };
            match self.random.below(10) {
                0 => {
                    self.trace(device, "starts a new session");
                    self.devices[device].end_session(self.random.pick(nodes));
                    self.model.end_session(device);
                    self.connect(device, nodes);
                }
                1..=3 if device < GROUP => {
                    let filters =
                        self.names.filters.iter().copied().skip(self.random.below(2)).step_by(2);
                    filters.for_each(|filter| self.unsubscribe(device, ("", filter)));
                }
                1..=3 => {
                    self.unsubscribe(device, filter);
                    continue;
                }
                _ => {}
            }
            self.subscribe(device, filter, qos as u8);
        }
    }

    pub(super) fn subscribe(&mut self, device: usize, (prefix, filter): (&str, &str), qos: u8) {
        self.trace(device, &format!("subscribes to {prefix}{filter} with QoS {qos}"));
        assert_eq!(self.devices[device].client().subscribe([prefix, filter].concat(), qos), qos);
        self.model.subscribe(device, filter, qos);
    }

    fn unsubscribe(&mut self, device: usize, (prefix, filter): (&str, &str)) {
        self.trace(device, &format!("unsubscribes from {prefix}{filter}"));
        let expected = if self.model.unsubscribe(device, filter) { 0 } else { 0x11 };
        let codes =
            self.devices[device].client().unsubscribe(&[[prefix, filter].concat().as_bytes()]);
        assert!(codes.iter().all(|code| *code == expected), "UNSUBACK {codes:x?}");
    }

    /// One device does one thing.
    pub(super) fn act(&mut self, nodes: &[Broker], round: Round) {
        let device = self.random.below(DEVICES);
        if self.devices[device].client.is_none() {
            return self.connect(device, nodes);
        }
        let topic = *self.random.pick(self.names.topics);
        let reliable_qos = 1 + self.random.below(2) as u8;
        match self.random.below(if round == Round::Calm { 12 } else { 17 }) {
            choice @ 0..=5 => {
                let id = self.model.prepare(topic, choice as u8 % 3);
                self.publish(device, id, "", 0);
            }
            6 | 7 => {
                let id = self.model.prepare(topic, reliable_qos);
                self.publish(device, id, "", wire::RETAIN);
                self.devices[device].finish_exchange();
                self.model.retain(id);
            }
            8 => {
                self.trace(device, &format!("clears {topic}"));
                self.devices[device].publish(topic, "", wire::QOS_1 | wire::RETAIN);
                self.model.clear_retained(topic);
            }
            9 | 10 => {
                let id = self.model.prepare(topic, reliable_qos);
                let prefix = if round == Round::Crash { "$delayed/1/" } else { "$delayed/0/" };
                self.publish(device, id, prefix, 0);
            }
            11 => self.read(device),
            12 => {
                self.trace(device, "disconnects");
                self.devices[device].disconnect();
                // A crash can undo a DISCONNECT, which the broker does not acknowledge.
                self.devices[device].will.take_if(|_| round != Round::Crash);
                self.publish_will(device, round);
            }
            13 | 14 => self.lose_connection(device, round),
            _ => {
                self.trace(device, "is taken over");
                self.publish_will(device, round);
                self.connect(device, nodes);
            }
        }
    }

    fn publish(&mut self, device: usize, id: usize, prefix: &str, flags: u8) {
        let Message { topic, payload, qos, .. } = &self.model.messages[id];
        self.trace(
            device,
            &format!("publishes {id} to {prefix}{topic}, QoS {qos}, RETAIN {flags}"),
        );
        self.devices[device].publish(&format!("{prefix}{topic}"), payload, qos << 1 | flags);
        let promise = if prefix.is_empty() { Promise::InOrder(device) } else { Promise::Once };
        self.model.publish(id, promise);
    }

    fn publish_will(&mut self, device: usize, round: Round) {
        if let Some(id) = self.devices[device].will.take() {
            let promise = if round == Round::Crash { Promise::Nothing } else { Promise::Once };
            self.model.publish(id, promise);
        }
    }

    fn lose_connection(&mut self, device: usize, round: Round) {
        self.trace(device, "loses its connection");
        self.devices[device].client = None;
        self.publish_will(device, round);
    }

    pub(super) fn lose_node(&mut self, node: usize) {
        for device in 0..DEVICES {
            if self.devices[device].node == node {
                self.lose_connection(device, Round::Crash);
            }
        }
    }

    fn connect(&mut self, device: usize, nodes: &[Broker]) {
        let (node, qos) = (self.random.below(nodes.len()), 1 + self.random.below(2) as u8);
        let topic = *self.random.pick(self.names.topics);
        let id = self.model.prepare(topic, qos);
        self.trace(device, &format!("connects to node {node} with Will {id}"));
        let (device, will) =
            (&mut self.devices[device], Will::new(topic, &self.model.messages[id].payload));
        device.connect(&nodes[node], will.qos(qos));
        (device.node, device.will) = (node, Some(id));
    }

    fn connect_all(&mut self, nodes: &[Broker]) {
        for device in 0..DEVICES {
            if self.devices[device].client.is_none() {
                self.connect(device, nodes);
            }
        }
    }

    fn read(&mut self, device: usize) {
        while let Some(publish) = self.devices[device].receive() {
            let (topic, payload) = (publish.topic(), publish.payload());
            self.trace(device, &format!("receives {payload:?} on {topic}"));
            assert_eq!(self.model.receive(device, &publish), Ok(()), "{publish:?}");
        }
    }

    /// Waits until all devices are connected, and have received all that was promised.
    pub(super) fn settle(&mut self, nodes: &[Broker]) {
        self.connect_all(nodes);
        let deadline = Instant::now() + 2 * TIMEOUT;
        while let Some(missing) = self.read_all() {
            assert!(Instant::now() < deadline, "{} has lost {missing}", self.model.tenant);
        }
    }

    /// Lets all devices read. Describes something that they still wait for.
    fn read_all(&mut self) -> Option<String> {
        (0..DEVICES).for_each(|device| self.read(device));
        let waiting = self.devices.iter().position(|device| !device.unreleased.is_empty());
        self.model.missing().or(waiting.map(|device| format!("PUBREL to {device}")))
    }
}

/// What fails during a round of operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Round {
    Calm,
    /// Devices disconnect, lose their connections, and are taken over.
    Reconnects,
    /// Also, a node is killed in the middle.
    Crash,
}
