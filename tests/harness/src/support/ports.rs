//! Free ports for test processes.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::atomic::{AtomicU16, Ordering};

use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, getuid, setrlimit};
use socket2::{Domain, Socket, Type};

/// Returns a free port below the ephemeral range, so that no outgoing connection takes it. A lock
/// file reserves the port until this test process ends, because a restarted broker uses its port
/// again.
pub fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    static HELD: Mutex<Vec<File>> = Mutex::new(Vec::new());
    const FIRST: u16 = 12_000;
    const PORTS: u16 = 4_500;
    raise_open_file_limit();
    let folder = std::env::temp_dir().join(format!("sluice-test-ports-{}", getuid().as_raw()));
    std::fs::create_dir_all(&folder).expect("the folder for lock files");
    let start = std::process::id() % u32::from(PORTS);
    for _ in 0..PORTS {
        let step = NEXT.fetch_add(1, Ordering::Relaxed);
        let port = FIRST + ((start * 37 + u32::from(step)) % u32::from(PORTS)) as u16;
        let lock = File::create(folder.join(port.to_string())).expect("a lock file");
        let is_reserved = lock.try_lock().is_ok();
        if is_reserved && can_bind(port) {
            HELD.lock().push(lock);
            return port;
        }
    }
    panic!("no free port");
}

/// The usual soft limit of 1024 is too low for the lock files and for the clients of some tests.
fn raise_open_file_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("a higher soft limit");
}

/// Binds without listening. A child process of another test can inherit the socket for a moment. If
/// the socket accepted connections, the harness would conclude that the broker is ready.
fn can_bind(port: u16) -> bool {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
    socket.set_reuse_address(true).expect("a socket option");
    socket.bind(&SocketAddrV4::new(Ipv4Addr::LOCALHOST, port).into()).is_ok()
}
