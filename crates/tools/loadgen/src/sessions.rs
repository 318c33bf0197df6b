//! Deletes the persistent sessions that a benchmark has created.

use std::io::{self, ErrorKind};
use std::net::TcpStream;
use std::time::Duration;

use tokio::time::Instant;

use super::handshake;
use super::packet;
use super::plan::{ClientRole, LoadPlan};
use super::target::Target;
use super::wire::Wire;

const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_THREADS: usize = 64;

/// Deletes each persistent session by reconnecting its client with a clean session. Stops at the
/// first error without reporting it, because the results of the benchmark are still valid.
pub(super) fn remove(plan: &LoadPlan) {
    let roles = (0..plan.args.threads).flat_map(|thread| plan.roles(u32::from(thread)));
    let roles: Vec<_> = roles.filter(|role| plan.keeps_session(*role)).collect();
    let threads = usize::from(plan.args.connection.connecting).min(MAX_THREADS);
    std::thread::scope(|scope| {
        for roles in roles.chunks(roles.len().div_ceil(threads).max(1)) {
            scope.spawn(move || roles.iter().all(|role| remove_on_any_node(plan, *role)));
        }
    });
}

fn remove_on_any_node(plan: &LoadPlan, role: ClientRole) -> bool {
    (0..plan.targets.len()).any(|moves| remove_one(plan, role, plan.target(role, moves)).is_ok())
}

fn remove_one(plan: &LoadPlan, role: ClientRole, target: &Target) -> io::Result<()> {
    let socket = TcpStream::connect_timeout(&target.address, TIMEOUT)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let mut wire = Wire::new(socket, &target.transport)?;
    let mut buffer = [0; 64];
    wire.start_handshake()?;
    let deadline = Instant::now() + TIMEOUT;
    // Returns 0 if no MQTT bytes have arrived yet. The end of the stream is an error.
    let mut read = |wire: &mut Wire| match wire.read(&mut buffer) {
        Err(error) if error.kind() == ErrorKind::WouldBlock && Instant::now() < deadline => Ok(0),
        Ok(0) => Err(ErrorKind::UnexpectedEof.into()),
        result => result,
    };
    while !wire.is_handshake_complete() {
        read(&mut wire)?;
    }
    let clean = true;
    wire.write(&handshake::connect(plan, role, clean))?;
    // The broker deletes the session before it answers.
    while read(&mut wire)? == 0 {}
    wire.write(&packet::DISCONNECT).map(|_| ())
}
