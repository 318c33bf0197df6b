//! macOS. The module `linux` documents the items.

#![expect(unsafe_code, reason = "rustix and socket2 lack these calls")]

use std::ffi::{CStr, c_int};
use std::fs::File;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};
use std::{io, mem, ptr};

use crate::usage::ProcessUsage;

pub const OPEN_FILES_FOLDER: &str = "/dev/fd";
/// A new thread would have root's rights again.
pub const CAN_SWITCH_USER: bool = false;

/// From `netinet/tcp.h`.
const TCP_NOTSENT_LOWAT: c_int = 0x201;

pub fn memory_bytes() -> Option<u64> {
    sysctl(c"hw.memsize")
}

/// The hard limit is usually unlimited, but the kernel has a maximum of its own.
pub fn highest_open_files(hard_limit: Option<u64>) -> Option<u64> {
    hard_limit.into_iter().chain(sysctl(c"kern.maxfilesperproc")).min()
}

/// Reads a number of 32 or 64 bits. Every Mac that Rust supports is little-endian.
fn sysctl(name: &CStr) -> Option<u64> {
    let (mut value, mut size) = (0_u64, size_of::<u64>());
    let into = (&raw mut value).cast();
    // SAFETY: The name ends with NUL, and the call writes at most `size` bytes.
    let code = unsafe { libc::sysctlbyname(name.as_ptr(), into, &mut size, ptr::null_mut(), 0) };
    (code == 0).then_some(value)
}

pub fn process_usage(pid: u32) -> Option<ProcessUsage> {
    let pid = c_int::try_from(pid).ok()?;
    // SAFETY: The struct consists of integers.
    let mut info: libc::proc_taskallinfo = unsafe { mem::zeroed() };
    let size = size_of_val(&info) as c_int;
    let into = (&raw mut info).cast();
    // SAFETY: The call writes at most `size` bytes.
    if unsafe { libc::proc_pidinfo(pid, libc::PROC_PIDTASKALLINFO, 0, into, size) } != size {
        return None;
    }
    let ticks = info.ptinfo.pti_total_user + info.ptinfo.pti_total_system;
    let started = UNIX_EPOCH + Duration::from_secs(info.pbsd.pbi_start_tvsec);
    Some(ProcessUsage {
        cpu: Duration::try_from_secs_f64(ticks as f64 / sysctl(c"hw.tbfrequency")? as f64).ok()?,
        age: started.elapsed().unwrap_or_default(),
        resident_bytes: info.ptinfo.pti_resident_size,
        threads: u64::try_from(info.ptinfo.pti_threadnum).ok()?,
    })
}

/// Only keepalives find a dead connection here.
pub fn unanswered_packets(_: BorrowedFd<'_>) -> Option<(u8, Duration)> {
    None
}

pub fn lower_thread_priority() -> io::Result<()> {
    // SAFETY: The call has no preconditions.
    match unsafe { libc::pthread_set_qos_class_self_np(libc::qos_class_t::QOS_CLASS_UTILITY, 0) } {
        0 => Ok(()),
        code => Err(io::Error::from_raw_os_error(code)),
    }
}

pub fn limit_unsent_bytes(socket: BorrowedFd<'_>, bytes: u32) -> io::Result<()> {
    let (socket, value) = (socket.as_raw_fd(), (&raw const bytes).cast());
    let size = size_of_val(&bytes) as libc::socklen_t;
    // SAFETY: The socket is open, and the call reads `size` bytes.
    match unsafe { libc::setsockopt(socket, libc::IPPROTO_TCP, TCP_NOTSENT_LOWAT, value, size) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

pub fn abstract_socket(_name: &[u8]) -> io::Result<SocketAddr> {
    Err(io::ErrorKind::Unsupported.into())
}

/// APFS writes to new blocks each time, so a reservation would guarantee nothing.
pub fn reserve_space(_file: &File, _at: u64, _bytes: u64) -> io::Result<()> {
    Ok(())
}

/// Every mount has its own device number.
pub fn is_bind_mount(_path: &Path) -> bool {
    false
}

pub fn switch_thread_user(_user: u32, _group: u32, _other_groups: &[u32]) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub fn open_entry(_folder: &File, _name: &CStr) -> io::Result<File> {
    Err(io::ErrorKind::Unsupported.into())
}

pub fn chown_entry(_entry: &File, _user: u32, _group: u32) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Does nothing, because the timeout of kqueue is precise.
#[derive(Debug)]
pub struct PollTimer;

impl PollTimer {
    pub fn new(_registry: &mio::Registry, _token: mio::Token) -> io::Result<Self> {
        Ok(Self)
    }

    pub fn set(&self, _timeout: Duration) -> io::Result<()> {
        Ok(())
    }
}
