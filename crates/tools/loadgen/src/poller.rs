//! Waits for edge-triggered socket events, or until a precise time.

use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use sluice_platform::PollTimer;

const EVENTS_MAX: usize = 1024;
/// Threads wait at most this long, so that they notice when the next phase of the benchmark starts.
const MAX_WAIT: Duration = Duration::from_millis(20);
const TIMER_TOKEN: Token = Token(usize::MAX);

/// Events of one socket.
#[derive(Clone, Copy, Debug)]
pub(super) struct SocketEvents {
    pub(super) token: u32,
    pub(super) readable: bool,
    pub(super) writable: bool,
    /// The other side has closed the connection, or there was an error. A read returns the details.
    pub(super) ended: bool,
}

pub(super) struct Poller {
    poll: Poll,
    timer: PollTimer,
    /// The time for which `timer` was last set.
    armed_for_ns: u64,
    events: Events,
}

impl Poller {
    pub(super) fn new() -> io::Result<Poller> {
        let poll = Poll::new()?;
        let timer = PollTimer::new(poll.registry(), TIMER_TOKEN)?;
        Ok(Poller { poll, timer, armed_for_ns: 0, events: Events::with_capacity(EVENTS_MAX) })
    }

    /// Watches a socket until it is closed. Its events contain `token`.
    pub(super) fn add(&self, socket: impl AsFd, token: u32) -> io::Result<()> {
        let (number, edges) = (socket.as_fd().as_raw_fd(), Interest::READABLE | Interest::WRITABLE);
        self.poll.registry().register(&mut SourceFd(&number), Token(token as usize), edges)
    }

    /// Waits for events, or until `wake_ns`, but at most for [`MAX_WAIT`]. If `busy` is set, the
    /// caller has other work, so this only collects the events that are ready.
    pub(super) fn wait(&mut self, busy: bool, wake_ns: Option<u64>, now_ns: u64) -> io::Result<()> {
        let mut timeout = if busy { Duration::ZERO } else { MAX_WAIT };
        if let Some(wake_ns) = wake_ns {
            let left = Duration::from_nanos(wake_ns.saturating_sub(now_ns));
            timeout = timeout.min(left);
            if !timeout.is_zero() && self.armed_for_ns != wake_ns {
                self.timer.set(left)?;
                self.armed_for_ns = wake_ns;
            }
        }
        match self.poll.poll(&mut self.events, Some(timeout)) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(()),
            polled => polled,
        }
    }

    /// The events of the last [`Self::wait`].
    pub(super) fn events(&self) -> impl Iterator<Item = SocketEvents> {
        self.events.iter().filter(|event| event.token() != TIMER_TOKEN).map(|event| {
            let ended = event.is_read_closed() || event.is_error();
            SocketEvents {
                token: event.token().0 as u32,
                readable: ended || event.is_readable(),
                writable: event.is_writable(),
                ended,
            }
        })
    }
}
