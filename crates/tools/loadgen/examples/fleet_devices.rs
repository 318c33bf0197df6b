//! The devices of `benches/fleet`, which describes their behaviour.
//!
//! Real devices do not share a processor, so these must need less CPU time than the broker. Python's
//! TLS client needs more. The program prints `ready`, and starts when its standard input ends. It
//! then prints `failed` for each failed attempt, and the seconds after which each device is back.

#![allow(clippy::print_stdout, reason = "`benches/fleet` reads the results")]
#![allow(clippy::disallowed_types, reason = "the devices run in real time")]

use std::error::Error;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use clap::Parser;
use rustls::client::Resumption;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use socket2::{Domain, Socket, Type};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const GIVE_UP_AFTER: Duration = Duration::from_secs(10);
const CONNECT: u8 = 0x10;
const CONNACK: u8 = 0x20;
const PUBLISH: u8 = 0x30;
const PUBACK: u8 = 0x40;

#[derive(Parser)]
struct Fleet {
    devices: u16,
    port: u16,
    /// The message that waits for each device. It also seeds the pauses.
    payload: String,
    /// Connects with TLS 1.2, and trusts this certificate.
    #[arg(long)]
    certificate: Option<PathBuf>,
    /// How long a device pauses in the TLS handshake, as a microcontroller does to compute its keys.
    #[arg(long, default_value_t = 0)]
    handshake_ms: u64,
}

fn main() -> Result<()> {
    let fleet = &Fleet::parse();
    let tls = &fleet.certificate.as_deref().map(tls_config).transpose()?;
    let start = &OnceLock::new();
    thread::scope(|scope| {
        for number in 0..fleet.devices {
            scope.spawn(move || {
                let start: &Instant = start.wait();
                let _connection = fleet.come_back(number, tls.as_ref());
                println!("{}", start.elapsed().as_secs_f64());
                loop {
                    thread::park();
                }
            });
        }
        println!("ready");
        io::stdin().read_to_end(&mut Vec::new())?;
        start.get_or_init(Instant::now);
        Ok(())
    })
}

fn tls_config(certificate: &Path) -> Result<Arc<ClientConfig>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(certificate)?)?;
    let builder = ClientConfig::builder_with_provider(Arc::new(sluice_tls::provider()))
        .with_protocol_versions(&[&rustls::version::TLS12])?;
    let mut config = builder.with_root_certificates(roots).with_no_client_auth();
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

impl Fleet {
    fn come_back(&self, number: u16, tls: Option<&Arc<ClientConfig>>) -> TcpStream {
        let mut random = u64::from(number);
        loop {
            random = BuildHasherDefault::<DefaultHasher>::new().hash_one((random, &self.payload));
            thread::sleep(Duration::from_micros(1_000_000 + random % 4_000_000));
            match self.attempt(number, tls) {
                Ok(connection) => return connection,
                Err(_) => println!("failed"),
            }
        }
    }

    fn attempt(&self, number: u16, tls: Option<&Arc<ClientConfig>>) -> Result<TcpStream> {
        let deadline = Instant::now() + GIVE_UP_AFTER;
        let [high, low] = number.to_be_bytes();
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.set_tcp_nodelay(true)?;
        socket.bind(&SocketAddr::from(([127, 1, high, low], 0)).into())?;
        let broker = SocketAddr::from(([127, 0, 0, 1], self.port));
        socket.connect_timeout(&broker.into(), GIVE_UP_AFTER)?;
        let mut tcp = WithDeadline { stream: socket.into(), deadline };
        if let Some(config) = tls {
            let mut client = ClientConnection::new(Arc::clone(config), "localhost".try_into()?)?;
            client.write_tls(&mut tcp)?;
            client.read_tls(&mut tcp)?;
            thread::sleep(Duration::from_millis(self.handshake_ms));
            client.process_new_packets()?;
            self.receive_message(number, &mut StreamOwned::new(client, &mut tcp))?;
        } else {
            self.receive_message(number, &mut tcp)?;
        }
        Ok(tcp.stream)
    }

    /// Logs in with MQTT 3.1.1, and skips the messages of earlier runs, which QoS 1 may repeat.
    fn receive_message(&self, number: u16, stream: &mut (impl Read + Write)) -> Result<()> {
        let user = format!("device-{number}");
        let mut connect = b"\0\x04MQTT\x04\xc0\x01\x2c".to_vec();
        for text in [&user, &user, &format!("password-of-{user}")] {
            connect.extend([0, text.len() as u8].iter().chain(text.as_bytes()));
        }
        send(stream, CONNECT, &connect)?;
        if receive(stream, CONNACK)? != [1, 0] {
            return Err("the session was not resumed".into());
        }
        loop {
            let body = receive(stream, PUBLISH)?;
            let (packet_id, payload) = body[2 + usize::from(body[1])..].split_at(2);
            send(stream, PUBACK, packet_id)?;
            if payload == self.payload.as_bytes() {
                return Ok(());
            }
        }
    }
}

/// All packets are shorter than 128 bytes, so their length takes one byte.
fn send(stream: &mut impl Write, kind: u8, body: &[u8]) -> io::Result<()> {
    stream.write_all(&[&[kind, body.len() as u8], body].concat())
}

fn receive(stream: &mut impl Read, kind: u8) -> Result<Vec<u8>> {
    let mut header = [0; 2];
    stream.read_exact(&mut header)?;
    let mut body = vec![0; header[1].into()];
    stream.read_exact(&mut body)?;
    if header[0] & 0xF0 == kind { Ok(body) } else { Err("unexpected packet".into()) }
}

struct WithDeadline {
    stream: TcpStream,
    deadline: Instant,
}

impl Read for WithDeadline {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        // Once the deadline has passed, the timeout is zero, which is an error.
        self.stream.set_read_timeout(Some(self.deadline - Instant::now()))?;
        self.stream.read(buffer)
    }
}

impl Write for WithDeadline {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.write(bytes)
    }

    fn write_vectored(&mut self, slices: &[io::IoSlice<'_>]) -> io::Result<usize> {
        self.stream.write_vectored(slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
