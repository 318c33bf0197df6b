//! Waits for socket events with edge-triggered epoll. A timerfd ends the wait at a precise time,
//! because the timeout of epoll has a resolution of only one millisecond.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use rustix::event::{Timespec, epoll};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime,
};

const EVENTS_MAX: usize = 1024;
/// Threads wait at most this long, so that they notice when the next phase of the benchmark starts.
const MAX_WAIT: Timespec = Timespec { tv_sec: 0, tv_nsec: 20_000_000 };
const NO_WAIT: Timespec = Timespec { tv_sec: 0, tv_nsec: 0 };
const TIMER_TOKEN: u64 = u64::MAX;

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
    epoll: OwnedFd,
    timer: OwnedFd,
    /// The time for which `timer` was last set.
    armed_for_ns: u64,
    events: Vec<epoll::Event>,
}

impl Poller {
    pub(super) fn new() -> io::Result<Poller> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let flags = TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK;
        let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        let edge = epoll::EventFlags::IN | epoll::EventFlags::ET;
        epoll::add(&epoll, &timer, epoll::EventData::new_u64(TIMER_TOKEN), edge)?;
        let events = Vec::with_capacity(EVENTS_MAX);
        Ok(Poller { epoll, timer, armed_for_ns: 0, events })
    }

    /// Watches a socket until it is closed. Its events contain `token`.
    pub(super) fn add(&self, socket: impl AsFd, token: u32) -> io::Result<()> {
        let edges = epoll::EventFlags::IN
            | epoll::EventFlags::OUT
            | epoll::EventFlags::RDHUP
            | epoll::EventFlags::ET;
        epoll::add(&self.epoll, socket, epoll::EventData::new_u64(u64::from(token)), edges)?;
        Ok(())
    }

    /// Waits for events, or until `wake_ns`, but at most for [`MAX_WAIT`]. If `busy` is set, the
    /// caller has other work, so this only collects the events that are ready.
    pub(super) fn wait(&mut self, busy: bool, wake_ns: Option<u64>, now_ns: u64) -> io::Result<()> {
        let mut timeout = if busy { &NO_WAIT } else { &MAX_WAIT };
        match wake_ns {
            Some(wake_ns) if wake_ns <= now_ns => timeout = &NO_WAIT,
            Some(wake_ns) if !busy => self.set_timer(wake_ns, now_ns)?,
            Some(_) | None => {}
        }
        self.events.clear();
        let spare = rustix::buffer::spare_capacity(&mut self.events);
        match epoll::wait(&self.epoll, spare, Some(timeout)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn set_timer(&mut self, wake_ns: u64, now_ns: u64) -> io::Result<()> {
        if self.armed_for_ns == wake_ns {
            return Ok(());
        }
        self.armed_for_ns = wake_ns;
        let left = Duration::from_nanos(wake_ns - now_ns);
        let it_value =
            Timespec { tv_sec: left.as_secs() as i64, tv_nsec: i64::from(left.subsec_nanos()) };
        let one_shot = Itimerspec { it_interval: NO_WAIT, it_value };
        timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &one_shot)?;
        Ok(())
    }

    /// The events of the last [`Self::wait`].
    pub(super) fn events(&self) -> impl Iterator<Item = SocketEvents> {
        let convert = |event: &epoll::Event| {
            let flags = event.flags;
            let token = event.data.u64();
            let end_flags =
                epoll::EventFlags::RDHUP | epoll::EventFlags::HUP | epoll::EventFlags::ERR;
            let ended = flags.intersects(end_flags);
            (token != TIMER_TOKEN).then_some(SocketEvents {
                token: token as u32,
                readable: ended || flags.contains(epoll::EventFlags::IN),
                writable: flags.contains(epoll::EventFlags::OUT),
                ended,
            })
        };
        self.events.iter().filter_map(convert)
    }
}
