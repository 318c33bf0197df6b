//! Runs the load generator against a minimal broker that is built with `mqttbytes`. The broker can
//! deliberately lose, duplicate or reorder a message. This shows that the generator finds such
//! errors.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

use bytes::BytesMut;
use clap::Parser;
use mqttbytes::v4::{self, Packet};
use mqttbytes::{Error, QoS};
use parking_lot::Mutex;

use super::args::BenchArgs;
use super::report::LoadReport;

/// The broker mishandles the message with this number, counting from 1.
const MISHANDLED_MESSAGE: u64 = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Misbehavior {
    None,
    Drop,
    Duplicate,
    /// Delivers the message after the next one.
    Reorder,
}

#[derive(Debug, Default)]
struct Routes {
    by_filter: HashMap<String, TcpStream>,
    messages_seen: u64,
    delayed: Option<Vec<u8>>,
}

#[derive(Debug)]
struct TinyBroker {
    port: u16,
    sockets: Arc<Mutex<Vec<TcpStream>>>,
    acceptor: Option<thread::JoinHandle<()>>,
}

impl TinyBroker {
    fn start(misbehavior: Misbehavior) -> TinyBroker {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        let sockets = Arc::new(Mutex::new(Vec::new()));
        let accepted = Arc::clone(&sockets);
        let acceptor = thread::spawn(move || {
            let routes = Arc::new(Mutex::new(Routes::default()));
            // `TinyBroker::drop` stops this loop by opening a connection that sends no data.
            for socket in listener.incoming().map_while(Result::ok) {
                let mut first = [0];
                if !matches!(socket.peek(&mut first), Ok(1)) {
                    return;
                }
                accepted.lock().push(socket.try_clone().unwrap());
                let routes = Arc::clone(&routes);
                thread::spawn(move || serve(socket, &routes, misbehavior));
            }
        });
        TinyBroker { port, sockets, acceptor: Some(acceptor) }
    }
}

impl Drop for TinyBroker {
    fn drop(&mut self) {
        TcpStream::connect(("127.0.0.1", self.port)).unwrap().shutdown(Shutdown::Both).unwrap();
        self.acceptor.take().unwrap().join().unwrap();
        for socket in self.sockets.lock().drain(..) {
            socket.shutdown(Shutdown::Both).ok();
        }
    }
}

/// Serves a client until it disconnects.
fn serve(mut socket: TcpStream, routes: &Mutex<Routes>, misbehavior: Misbehavior) {
    let (mut received, mut chunk) = (BytesMut::new(), [0; 4096]);
    loop {
        let packet = match v4::read(&mut received, 1 << 20) {
            Ok(packet) => packet,
            Err(Error::InsufficientBytes(_)) => match socket.read(&mut chunk) {
                Ok(count @ 1..) => {
                    received.extend_from_slice(&chunk[..count]);
                    continue;
                }
                Ok(0) | Err(_) => return,
            },
            Err(error) => panic!("the generator sent an invalid packet: {error:?}"),
        };
        let mut response = BytesMut::new();
        match packet {
            Packet::Connect(_) => {
                let code = v4::ConnectReturnCode::Success;
                v4::ConnAck { session_present: false, code }.write(&mut response).unwrap();
            }
            Packet::Subscribe(packet) => {
                let filter = &packet.filters[0];
                let route = socket.try_clone().unwrap();
                routes.lock().by_filter.insert(filter.path.clone(), route);
                let granted = vec![v4::SubscribeReasonCode::Success(filter.qos)];
                v4::SubAck::new(packet.pkid, granted).write(&mut response).unwrap();
            }
            Packet::Publish(publish) => {
                if publish.qos == QoS::AtLeastOnce {
                    v4::PubAck::new(publish.pkid).write(&mut response).unwrap();
                }
                routes.lock().forward(&publish, misbehavior);
            }
            Packet::Disconnect => return,
            _ => {}
        }
        if socket.write_all(&response).is_err() {
            return;
        }
    }
}

impl Routes {
    fn forward(&mut self, publish: &v4::Publish, misbehavior: Misbehavior) {
        let mut bytes = BytesMut::new();
        publish.write(&mut bytes).unwrap();
        self.messages_seen += 1;
        let mut out = bytes.to_vec();
        match (misbehavior, self.messages_seen == MISHANDLED_MESSAGE) {
            (Misbehavior::Drop, true) => return,
            (Misbehavior::Duplicate, true) => out.extend_from_slice(&bytes),
            (Misbehavior::Reorder, true) => {
                self.delayed = Some(out);
                return;
            }
            _ => out.extend(self.delayed.take().unwrap_or_default()),
        }
        let Some(route) = self.by_filter.get_mut(&publish.topic) else { return };
        route.write_all(&out).ok();
    }
}

#[derive(Parser)]
struct CommandLine {
    #[command(flatten)]
    bench: BenchArgs,
}

fn report(misbehavior: Misbehavior, options: &str) -> LoadReport {
    let broker = TinyBroker::start(misbehavior);
    let port = broker.port;
    let line = format!("bench --port {port} --warm 0 --secs 1 --drain 1 --rate 200 {options}");
    let args = CommandLine::try_parse_from(line.split_whitespace()).unwrap().bench;
    super::run_once(args).unwrap()
}

#[test]
fn a_correct_broker_has_no_errors() {
    for options in ["--clients 3 --qos 0", "--clients 3 --qos 1 --threads 2"] {
        let report = report(Misbehavior::None, options);
        assert!(report.error_free(), "{report}");
        assert!(report.delivered() > MISHANDLED_MESSAGE, "{report}");
    }
}

#[test]
fn the_report_names_the_pattern_like_the_command_line() {
    let report = report(Misbehavior::None, "fan-out --clients 1").to_string();
    assert!(report.starts_with("fan-out over "), "{report}");
}

#[test]
fn lost_duplicate_and_reordered_messages_are_found() {
    let cases = [
        (Misbehavior::Drop, (1, 0, 0)),
        (Misbehavior::Duplicate, (0, 1, 0)),
        (Misbehavior::Reorder, (0, 0, 1)),
    ];
    for (misbehavior, errors) in cases {
        let report = report(misbehavior, "--clients 1 --qos 1");
        assert_eq!(report.errors(), errors, "{misbehavior:?}: {report}");
        assert!(!report.error_free());
    }
}
