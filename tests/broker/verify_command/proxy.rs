//! A proxy that makes a correct broker look faulty, for one publisher and its subscriber.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddrV4, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

use parking_lot::Mutex;
use sluice_harness::support::wire;

/// The number of the message that the fault hits.
const VICTIM: u64 = 5;
/// Each payload is just the stamp of `sluice verify`, which ends with its number and its time.
pub(super) const PAYLOAD: usize = 24;
const NUMBER_FROM_END: usize = 16;
/// The high byte of the packet ID of [`State::copy`].
const COPY_ID: u8 = 0x70;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// Acknowledges a QoS 1 message with this reason code, instead of passing it to the broker.
    Answer(u8),
    /// Acknowledges all QoS 1 messages from this number on, and passes none to the broker.
    SwallowFrom(u64),
    /// Publishes a message twice, with different packet IDs.
    Duplicate,
    /// Delivers a message again at the subscriber's third PINGREQ. Clients send these at the end.
    DuplicateAtEnd,
    /// Holds a PUBREL until long after the last message, and publishes its message again before.
    DuplicateAtRelease,
    /// Like `SwallowFrom`, but delivers a duplicate with each PINGRESP.
    RepeatFrom(u64),
    Reorder,
    Corrupt,
    /// Closes the connection after passing on a packet of this type from a client.
    CutAfter(u8),
    /// Passes nothing more from a client's connection after such a packet, but keeps it open.
    HangAfter(u8),
    /// Closes the publisher's connection once, and makes the broker start its session anew.
    ForgetSession,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) has_struck: bool,
    /// The number of the publisher's latest message.
    pub(super) latest: u64,
    /// The first PUBLISH, with another packet ID.
    copy: Vec<u8>,
}

/// Returns the port of the proxy.
pub(super) fn start(broker: SocketAddrV4, fault: Fault, state: Arc<Mutex<State>>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let Ok(server) = TcpStream::connect(broker) else { continue };
            let state = Arc::clone(&state);
            [&client, &server].iter().for_each(|socket| socket.set_nodelay(true).unwrap());
            thread::spawn(move || {
                thread::scope(|scope| {
                    scope.spawn(|| pass_to_client(&server, &client));
                    pass_to_broker(&client, &server, fault, &state).ok();
                    server.shutdown(Shutdown::Write).ok();
                });
            });
        }
    });
    port
}

/// All packets of these tests have less than 128 bytes.
fn read_packet(mut from: &TcpStream) -> io::Result<Vec<u8>> {
    let mut packet = vec![0; 2];
    from.read_exact(&mut packet)?;
    packet.resize(2 + usize::from(packet[1]), 0);
    from.read_exact(&mut packet[2..])?;
    Ok(packet)
}

/// Writes whole packets, so that the proxy can put its own between them.
fn pass_to_client(server: &TcpStream, mut client: &TcpStream) {
    while read_packet(server).and_then(|packet| client.write_all(&packet)).is_ok() {}
    client.shutdown(Shutdown::Both).ok();
}

fn pass_to_broker(
    mut client: &TcpStream,
    mut server: &TcpStream,
    fault: Fault,
    state: &Mutex<State>,
) -> io::Result<()> {
    let strikes = || !std::mem::replace(&mut state.lock().has_struck, true);
    let (mut held, mut pings, mut is_subscriber) = (Vec::new(), 0, false);
    loop {
        let mut packet = read_packet(client)?;
        let kind = packet[0] >> 4;
        if fault == Fault::CutAfter(kind) && strikes() {
            client.shutdown(Shutdown::Both)?;
            return server.write_all(&packet);
        }
        if fault == Fault::ForgetSession && kind == 1 {
            // The flag Clean Start.
            packet[9] |= 2;
        }
        is_subscriber |= kind == 8;
        pings += u32::from(kind == 12);
        match (fault, kind, is_subscriber, pings) {
            (Fault::DuplicateAtEnd, 12, true, 3) | (Fault::RepeatFrom(_), 12, true, _) => {
                client.write_all(&[state.lock().copy.as_slice(), &[0xD0, 0]].concat())?;
                continue;
            }
            (Fault::DuplicateAtEnd | Fault::RepeatFrom(_), 4 | 5, ..) if packet[2] == COPY_ID => {
                continue;
            }
            (Fault::DuplicateAtRelease, 6, ..) if strikes() => held = std::mem::take(&mut packet),
            (Fault::DuplicateAtRelease, 12, false, 8) => packet.extend(&state.lock().copy),
            (Fault::DuplicateAtRelease, 12, false, 10) => packet.append(&mut held),
            _ => {}
        }
        if kind == 3 {
            let (id_at, number_at) = (4 + usize::from(packet[3]), packet.len() - NUMBER_FROM_END);
            let number = u64::from_be_bytes(packet[number_at..][..8].try_into().unwrap());
            state.lock().latest = number;
            if number == 0 {
                state.lock().copy = [&packet[..id_at], &[COPY_ID], &packet[id_at + 1..]].concat();
            }
            let mut answer = |packet: Vec<u8>, code| {
                client.write_all(&wire::frame(0x40, &[packet[id_at], packet[id_at + 1], code]))
            };
            match fault {
                Fault::SwallowFrom(first) | Fault::RepeatFrom(first) if number >= first => {
                    strikes();
                    answer(std::mem::take(&mut packet), 0)?;
                }
                Fault::SwallowFrom(_) | Fault::CutAfter(_) | Fault::HangAfter(_) => {}
                Fault::RepeatFrom(_) | Fault::DuplicateAtRelease => {}
                Fault::DuplicateAtEnd => _ = strikes(),
                _ if number != VICTIM || !strikes() => packet.append(&mut held),
                Fault::Answer(code) => answer(std::mem::take(&mut packet), code)?,
                Fault::Duplicate => {
                    server.write_all(&packet)?;
                    // At QoS 0, the packet has no ID.
                    packet[id_at] += u8::from(packet[0] & 6 != 0);
                }
                Fault::ForgetSession => return client.shutdown(Shutdown::Both),
                Fault::Reorder => held = std::mem::take(&mut packet),
                Fault::Corrupt => packet[number_at] = 0xFF,
            }
        }
        server.write_all(&packet)?;
        if fault == Fault::HangAfter(kind) && strikes() {
            return io::copy(&mut client, &mut io::sink()).map(drop);
        }
    }
}
