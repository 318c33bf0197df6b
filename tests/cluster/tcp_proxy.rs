//! A TCP proxy that can stop forwarding without closing its connections, as a network partition
//! does, or lose the server's answers.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Default)]
struct ProxyState {
    is_blocked: AtomicBool,
    is_stopped: AtomicBool,
    discards_answers: AtomicBool,
    /// A connection ends when this changes.
    generation: AtomicU64,
    bytes_from_server: AtomicU64,
}

pub(crate) struct TcpProxy {
    state: Arc<ProxyState>,
}

impl TcpProxy {
    /// Forwards connections from local port `port` to local port `server`.
    pub(crate) fn start(port: u16, server: u16) -> TcpProxy {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
        listener.set_nonblocking(true).unwrap();
        let state = Arc::new(ProxyState::default());
        let thread_state = Arc::clone(&state);
        std::thread::spawn(move || accept(&listener, server, &thread_state));
        TcpProxy { state }
    }

    pub(crate) fn bytes_from_server(&self) -> u64 {
        self.state.bytes_from_server.load(Ordering::Relaxed)
    }

    /// Stops forwarding. Connections stay open.
    pub(crate) fn block(&self) {
        self.state.is_blocked.store(true, Ordering::Relaxed);
    }

    /// Resumes forwarding, starting with the buffered bytes.
    pub(crate) fn unblock(&self) {
        self.state.is_blocked.store(false, Ordering::Relaxed);
    }

    /// Forwards only towards the server, until [`Self::disconnect`].
    pub(crate) fn discard_answers(&self) {
        self.state.discards_answers.store(true, Ordering::SeqCst);
    }

    /// Closes all connections. New ones get their answers.
    pub(crate) fn disconnect(&self) {
        self.state.generation.fetch_add(1, Ordering::SeqCst);
        self.state.discards_answers.store(false, Ordering::SeqCst);
    }
}

impl Drop for TcpProxy {
    fn drop(&mut self) {
        self.state.is_stopped.store(true, Ordering::Relaxed);
    }
}

impl ProxyState {
    /// Waits until bytes may be forwarded. Returns `false` if the proxy has stopped.
    fn wait_until_open(&self) -> bool {
        while self.is_blocked.load(Ordering::Relaxed) && !self.is_stopped.load(Ordering::Relaxed) {
            std::thread::sleep(POLL_INTERVAL);
        }
        !self.is_stopped.load(Ordering::Relaxed)
    }
}

fn accept(listener: &TcpListener, server: u16, state: &Arc<ProxyState>) {
    while state.wait_until_open() {
        let Ok((client, _)) = listener.accept() else {
            std::thread::sleep(POLL_INTERVAL);
            continue;
        };
        // If the server refuses the connection, close it here, too.
        let Ok(server) = TcpStream::connect((Ipv4Addr::LOCALHOST, server)) else { continue };
        for stream in [&client, &server] {
            stream.set_nonblocking(false).unwrap();
            stream.set_nodelay(true).unwrap();
            stream.set_read_timeout(Some(POLL_INTERVAL)).unwrap();
        }
        let pairs = [(client.try_clone().unwrap(), server.try_clone().unwrap()), (server, client)];
        for ((from, to), is_from_server) in pairs.into_iter().zip([false, true]) {
            let state = Arc::clone(state);
            std::thread::spawn(move || {
                forward(&from, &to, is_from_server, &state);
                let _result = from.shutdown(Shutdown::Both);
                let _result = to.shutdown(Shutdown::Both);
            });
        }
    }
}

fn forward(mut from: &TcpStream, mut to: &TcpStream, is_from_server: bool, state: &ProxyState) {
    let mut buffer = vec![0; 64 * 1024];
    let generation = state.generation.load(Ordering::SeqCst);
    while state.wait_until_open() {
        let read = from.read(&mut buffer);
        let discards = is_from_server && state.discards_answers.load(Ordering::SeqCst);
        if state.generation.load(Ordering::SeqCst) != generation {
            return;
        }
        match read {
            Ok(0) => return,
            Ok(_) if discards => {}
            Ok(count) => {
                if is_from_server {
                    state.bytes_from_server.fetch_add(count as u64, Ordering::Relaxed);
                }
                if !state.wait_until_open() || to.write_all(&buffer[..count]).is_err() {
                    return;
                }
            }
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
            Err(_) => return,
        }
    }
}
