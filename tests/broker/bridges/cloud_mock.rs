//! A local server that enforces the published limits of a cloud service. It sends one message for
//! each filter of a SUBSCRIBE. Except as Event Grid, it accepts only the client ID `site`.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

use parking_lot::{Mutex, MutexGuard};
use sluice_harness::support::{Level, prop, wire};
use sluice_mqtt::codec::{self, Connect, MAX_PACKET_SIZE, Packet, Peer, Publish, Subscribe};
use sluice_mqtt::{ProtocolVersion, QoS};
use tokio::time::Instant;

const MESSAGES_PER_SECOND: f64 = 100.0;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Cloud {
    Aws,
    Azure,
    EventGrid,
}

#[derive(Default)]
pub(super) struct Record {
    /// The payloads of the accepted messages.
    pub(super) accepted: Vec<String>,
    /// The number of messages above the rate limit.
    pub(super) throttled: usize,
    pub(super) connections: usize,
    /// For each topic, the payloads that were retained.
    pub(super) retained: HashMap<String, Vec<String>>,
    /// The client ID of Event Grid's only session.
    pub(super) session: Option<String>,
    current: Option<TcpStream>,
}

pub(super) struct CloudMock {
    pub(super) port: u16,
    record: Arc<Mutex<Record>>,
}

impl CloudMock {
    pub(super) fn start(cloud: Cloud) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mock = Self { port: listener.local_addr().unwrap().port(), record: Arc::default() };
        let record = Arc::clone(&mock.record);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let record = Arc::clone(&record);
                let mut peer = Connection {
                    cloud,
                    stream,
                    record,
                    version: None,
                    has_clean_session: false,
                    messages: 0.0,
                    opened: Instant::now(),
                };
                thread::spawn(move || {
                    peer.serve();
                    peer.record.lock().session.take_if(|_| peer.has_clean_session);
                    peer.stream.shutdown(Shutdown::Both).ok();
                });
            }
        });
        mock
    }

    pub(super) fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock()
    }
}

struct Connection {
    cloud: Cloud,
    stream: TcpStream,
    record: Arc<Mutex<Record>>,
    version: Option<ProtocolVersion>,
    has_clean_session: bool,
    messages: f64,
    opened: Instant,
}

/// The handlers return the response, or `None` to close the connection.
impl Connection {
    fn serve(&mut self) -> Option<()> {
        self.stream.set_nodelay(true).ok()?;
        let (mut buffer, mut chunk) = (Vec::new(), [0; 4096]);
        loop {
            let frame = codec::frame_length(&buffer, self.version, Peer::Client, MAX_PACKET_SIZE);
            let Some(frame) = frame.ok()?.filter(|frame| frame.total <= buffer.len()) else {
                let read = self.stream.read(&mut chunk).ok().filter(|read| *read > 0)?;
                buffer.extend_from_slice(&chunk[..read]);
                continue;
            };
            let packet: Vec<u8> = buffer.drain(..frame.total).collect();
            let response = match codec::decode(&packet, self.version, Peer::Client).ok()? {
                Packet::Connect(connect) => self.connect(&connect)?,
                Packet::Publish(publish) => self.publish(&publish)?,
                Packet::Subscribe(subscribe) => self.subscribe(&subscribe)?,
                Packet::Pingreq => vec![0xD0, 0],
                _ => return None,
            };
            self.stream.write_all(&response).ok()?;
        }
    }

    fn level(&self) -> Level {
        if self.version == Some(ProtocolVersion::V5) { Level::V5 } else { Level::V311 }
    }

    fn connect(&mut self, connect: &Connect) -> Option<Vec<u8>> {
        self.version = Some(connect.version);
        let refusal = |code| (self.cloud == Cloud::Azure).then(|| vec![0x20, 2, 0, code]);
        if connect.is_bridge || (self.cloud == Cloud::Azure && connect.version.is_v5()) {
            return refusal(1);
        }
        let mut record = self.record.lock();
        if self.cloud == Cloud::EventGrid {
            if *record.session.get_or_insert(connect.client_id.clone()) != connect.client_id {
                return Some(vec![0x20, 3, 0, 0x97, 0]);
            }
            self.has_clean_session = connect.clean_start;
        } else if connect.client_id != "site" {
            return refusal(5);
        }
        record.connections += 1;
        if let Some(previous) = record.current.replace(self.stream.try_clone().ok()?) {
            previous.shutdown(Shutdown::Both).ok();
        }
        let maximum_qos = prop::byte(0x24, 1);
        let limits = [maximum_qos, prop::receive_maximum(100), prop::session_expiry(3600)].concat();
        let limits = if connect.version.is_v5() { limits } else { Vec::new() };
        Some(wire::frame(0x20, &[vec![0, 0], wire::block(self.level(), &limits)].concat()))
    }

    fn publish(&mut self, publish: &Publish<'_>) -> Option<Vec<u8>> {
        let (max_bytes, is_valid_topic) = match self.cloud {
            Cloud::Aws => (128 << 10, publish.topic.matches('/').count() <= 7),
            Cloud::EventGrid => (512 << 10, true),
            Cloud::Azure => (256 << 10, publish.topic.starts_with("devices/site/messages/events/")),
        };
        if publish.payload.len() > max_bytes || !is_valid_topic {
            return None;
        }
        if publish.qos == QoS::ExactlyOnce {
            return (self.cloud == Cloud::Aws).then(Vec::new);
        }
        let puback = |reason: &[u8]| {
            let id = publish.packet_id.map(|id| id.get().to_be_bytes());
            id.map_or_else(Vec::new, |id| wire::frame(0x40, &[&id[..], reason].concat()))
        };
        // The rate is an average over the connection, so a delay of this thread throttles nothing.
        let seconds = 1.0 + self.opened.elapsed().as_secs_f64();
        let mut record = self.record.lock();
        let retained = record.retained.entry(publish.topic.into()).or_default();
        if self.messages >= MESSAGES_PER_SECOND * seconds
            || (publish.retain && retained.len() >= seconds as usize)
        {
            record.throttled += 1;
            return Some(if self.level().is_v5() { puback(&[0x97]) } else { Vec::new() });
        }
        self.messages += 1.0;
        let payload = String::from_utf8_lossy(publish.payload).into_owned();
        retained.extend(publish.retain.then(|| payload.clone()));
        record.accepted.push(payload);
        Some(puback(&[]))
    }

    fn subscribe(&self, Subscribe { packet_id, filters, .. }: &Subscribe) -> Option<Vec<u8>> {
        if filters.len() > 8 {
            return None;
        }
        if self.cloud == Cloud::Aws && filters.iter().any(|f| f.options.qos == QoS::ExactlyOnce) {
            return Some(Vec::new());
        }
        let id = packet_id.get().to_be_bytes().to_vec();
        let suback = [id, wire::block(self.level(), &[]), vec![1; filters.len()]].concat();
        let mut response = wire::frame(0x90, &suback);
        for requested in filters {
            let topic = requested.filter.as_ref().ok()?.as_str().replace('#', "greeting");
            response.extend(wire::publish(self.level(), wire::QOS_0, topic, 0, &[], "hello"));
        }
        Some(response)
    }
}
