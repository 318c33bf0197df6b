//! Linux, with 32 or 64 bits.

mod memory;
mod process;
mod tcp;

use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

pub use process::process_usage;
use rustix::fs::{self, AtFlags, FallocateFlags, Mode, OFlags, StatxAttributes, StatxFlags};
use rustix::process::{Gid, Uid};
use rustix::time::{self, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};
pub use tcp::unanswered_packets;

/// The folder that has an entry for each open file of this process.
pub const OPEN_FILES_FOLDER: &str = "/proc/self/fd";
/// Whether [`switch_thread_user`], [`open_entry`] and [`chown_entry`] work.
pub const CAN_SWITCH_USER: bool = true;

/// The memory that this process can use. A 32-bit process may have only 2 GiB of addresses, however
/// large the machine is.
pub fn memory_bytes() -> Option<u64> {
    memory::bytes(Path::new("/")).map(|bytes| bytes.min(isize::MAX as u64))
}

/// The highest soft limit on open files that works with this hard limit. `None` means unlimited.
pub fn highest_open_files(hard_limit: Option<u64>) -> Option<u64> {
    hard_limit
}

/// Lets the other threads of this process run before the calling one.
pub fn lower_thread_priority() -> io::Result<()> {
    // Unlike in POSIX, each thread has its own nice value.
    Ok(rustix::process::setpriority_process(None, 5)?)
}

/// Makes a TCP socket writable only while it has fewer unsent bytes than this.
pub fn limit_unsent_bytes(socket: BorrowedFd<'_>, bytes: u32) -> io::Result<()> {
    socket2::SockRef::from(&socket).set_tcp_notsent_lowat(bytes)
}

/// The address of a UNIX socket that has no file.
pub fn abstract_socket(name: &[u8]) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(name)
}

/// Reserves disk space that the caller is about to write, if the file system can do that.
pub fn reserve_space(file: &File, at: u64, bytes: u64) -> io::Result<()> {
    match fs::fallocate(file, FallocateFlags::empty(), at, bytes) {
        Ok(()) | Err(rustix::io::Errno::OPNOTSUPP) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Detects a mount point that has the device number of its parent. Needs Linux 5.8.
pub fn is_bind_mount(path: &Path) -> bool {
    fs::statx(fs::CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty())
        .is_ok_and(|status| status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// Gives up root's rights for good, in the calling thread and the threads that it starts later.
pub fn switch_thread_user(user: u32, group: u32, other_groups: &[u32]) -> io::Result<()> {
    let other_groups: Vec<Gid> = other_groups.iter().copied().map(Gid::from_raw).collect();
    rustix::thread::set_thread_groups(&other_groups)?;
    rustix::thread::set_thread_gid(Gid::from_raw(group))?;
    Ok(rustix::thread::set_thread_uid(Uid::from_raw(user))?)
}

/// Opens a file of any type without reading it or following a symbolic link.
pub fn open_entry(folder: &File, name: &CStr) -> io::Result<File> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(fs::openat(folder, name, flags, Mode::empty())?.into())
}

/// Unlike `fchown`, this accepts a file from [`open_entry`].
pub fn chown_entry(entry: &File, user: u32, group: u32) -> io::Result<()> {
    let (user, group) = (Uid::from_raw(user), Gid::from_raw(group));
    Ok(fs::chownat(entry, c"", Some(user), Some(group), AtFlags::EMPTY_PATH)?)
}

/// Ends a poll on time where its own timeout is rounded up to milliseconds, as that of epoll is.
#[derive(Debug)]
pub struct PollTimer(OwnedFd);

impl PollTimer {
    pub fn new(registry: &mio::Registry, token: mio::Token) -> io::Result<Self> {
        let flags = TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK;
        let timer = time::timerfd_create(TimerfdClockId::Monotonic, flags)?;
        let number = timer.as_raw_fd();
        registry.register(&mut mio::unix::SourceFd(&number), token, mio::Interest::READABLE)?;
        Ok(Self(timer))
    }

    /// Replaces the previous timeout.
    pub fn set(&self, timeout: Duration) -> io::Result<()> {
        let it_value = Timespec::try_from(timeout).map_err(io::Error::other)?;
        let once = Itimerspec { it_interval: Timespec::default(), it_value };
        time::timerfd_settime(&self.0, TimerfdTimerFlags::empty(), &once)?;
        Ok(())
    }
}
