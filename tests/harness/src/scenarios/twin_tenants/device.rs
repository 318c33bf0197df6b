//! A client with a persistent session, whose QoS 2 exchanges outlive its connections.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::support::{AckKind, Broker, Client, Connect, Level, Packet, Publish, Will, wire};

pub(super) const USER: &str = "device";
pub(super) const PASSWORD: &str = "shared";
/// The packet ID of all QoS 2 messages, so that those of different tenants are equal.
const EXCHANGE_ID: u16 = 60_000;

pub(super) struct Device {
    connect: Connect,
    pub(super) client: Option<Client>,
    pub(super) node: usize,
    /// The ID of the message that is the Will of the connection.
    pub(super) will: Option<usize>,
    has_session: bool,
    /// A QoS 2 PUBLISH that the device has sent, and not released.
    exchange: Option<Vec<u8>>,
    /// The packet IDs of the QoS 2 messages that the broker has not released.
    pub(super) unreleased: BTreeSet<u16>,
}

impl Device {
    pub(super) fn new(number: usize, level: Level, tenant: &str) -> Self {
        let user = format!("{tenant}:{USER}");
        Self {
            connect: Connect::new(level, format!("sensor-{number}")).user(user).password(PASSWORD),
            client: None,
            node: 0,
            will: None,
            has_session: false,
            exchange: None,
            unreleased: BTreeSet::new(),
        }
    }

    pub(super) fn client(&mut self) -> &mut Client {
        self.client.as_mut().expect("the device is connected")
    }

    /// Takes over any current connection.
    pub(super) fn connect(&mut self, node: &Broker, will: Will) {
        let mut client = Client::connect(node, &self.connect.clone().persistent().will(will));
        assert_eq!(client.session_present, self.has_session, "Session Present");
        if let Some(publish) = &mut self.exchange {
            publish[0] |= wire::DUP;
            client.send(publish);
        }
        (self.client, self.has_session) = (Some(client), true);
    }

    pub(super) fn disconnect(&mut self) {
        self.client().send(&wire::DISCONNECT);
        assert_eq!(self.client().expect_close().reason(), None);
        self.client = None;
    }

    pub(super) fn end_session(&mut self, node: &Broker) {
        self.disconnect();
        Client::connect(node, &self.connect).disconnect();
        (self.has_session, self.will) = (false, None);
    }

    /// At QoS 2, this only sends the PUBLISH.
    pub(super) fn publish(&mut self, topic: &str, payload: &str, flags: u8) {
        self.finish_exchange();
        if flags & wire::QOS_2 == 0 {
            assert!(self.client().publish_with(topic, payload, flags, &[]) < 0x80);
        } else {
            let publish =
                wire::publish(self.connect.level, flags, topic, EXCHANGE_ID, &[], payload);
            self.client().send(&publish);
            self.exchange = Some(publish);
        }
    }

    pub(super) fn finish_exchange(&mut self) {
        if self.exchange.take().is_some() {
            self.client().expect_acks(AckKind::Pubrec, [EXCHANGE_ID]);
            self.client().send(&wire::ack(6, EXCHANGE_ID));
            self.client().expect_acks(AckKind::Pubcomp, [EXCHANGE_ID]);
        }
    }

    /// Answers the packets that have arrived, until one is a message for the application.
    pub(super) fn receive(&mut self) -> Option<Publish> {
        self.finish_exchange();
        loop {
            let packet = self.client().recv_or_end(Duration::from_millis(1));
            match packet.expect("only the test ends a connection")? {
                Packet::Publish(publish) => {
                    if publish.qos > 0 {
                        self.client().send(&wire::ack(3 + publish.qos, publish.id));
                    }
                    if publish.qos < 2 || self.unreleased.insert(publish.id) {
                        return Some(publish);
                    }
                }
                Packet::Ack { kind: AckKind::Pubrel, id, .. } => {
                    self.unreleased.remove(&id);
                    self.client().send(&wire::ack(7, id));
                }
                other => panic!("unexpected {other:?}"),
            }
        }
    }
}
