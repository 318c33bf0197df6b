//! The state of a TCP connection.
#![expect(unsafe_code, reason = "rustix and socket2 lack TCP_INFO")]

use std::mem;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

/// The number of retransmissions or probes in a row that the other host has not answered, and the
/// time since its last acknowledgement. `None`: the system does not tell.
pub fn unanswered_packets(socket: BorrowedFd<'_>) -> Option<(u8, Duration)> {
    // SAFETY: The struct consists of integers.
    let mut info: libc::tcp_info = unsafe { mem::zeroed() };
    let (mut size, into) = (size_of_val(&info) as libc::socklen_t, (&raw mut info).cast());
    // SAFETY: The call writes at most `size` bytes.
    let code = unsafe {
        libc::getsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INFO, into, &mut size)
    };
    let silence = Duration::from_millis(info.tcpi_last_ack_recv.into());
    (code == 0).then_some((info.tcpi_retransmits.max(info.tcpi_probes), silence))
}
