//! Reads from or writes to many sockets with one system call, using io_uring (docs/decisions/033).
//! Without io_uring, each socket needs its own system call.
//!
//! All sockets must be non-blocking. No operation waits, so the kernel uses a buffer only during
//! the call that it was passed to.

use std::io::{self, Read};
use std::os::fd::{AsRawFd, BorrowedFd};

use io_uring::{EnterFlags, IoUring, opcode, squeue, types};
use socket2::SockRef;

/// The maximum number of operations in one system call. Any further ones are done separately.
pub(super) const BATCH_SOCKETS: usize = 32;

pub(super) struct BatchIo {
    ring: Option<IoUring>,
}

impl BatchIo {
    pub(super) fn new(use_io_uring: bool) -> Self {
        // `setup_submit_all` keeps one failed operation from cancelling the others. It needs Linux
        // 5.18.
        let setup = || IoUring::builder().setup_submit_all().build(BATCH_SOCKETS as u32);
        let report = |error: &io::Error| tracing::debug!(%error, "io_uring is not available");
        Self { ring: use_io_uring.then(setup).and_then(|ring| ring.inspect_err(report).ok()) }
    }

    /// Reads once from each socket. Returns the results in the same order.
    pub(super) fn recv_all(
        &mut self,
        reads: &mut [(BorrowedFd<'_>, &mut [u8])],
    ) -> Vec<io::Result<usize>> {
        let operations = reads.iter_mut().map(|(socket, buffer)| {
            opcode::Recv::new(
                types::Fd(socket.as_raw_fd()),
                buffer.as_mut_ptr(),
                buffer.len() as u32,
            )
            .flags(libc::MSG_DONTWAIT)
            .build()
        });
        // SAFETY: `reads` borrows the sockets and buffers until this function returns.
        #[expect(unsafe_code, reason = "io_uring takes pointers")]
        let mut results = unsafe { self.run(operations) };
        let rest = &mut reads[results.len()..];
        results.extend(
            rest.iter_mut().map(|(socket, buffer)| (&*SockRef::from(&*socket)).read(buffer)),
        );
        results
    }

    /// Writes once to each socket. Returns the results in the same order.
    pub(super) fn send_all(
        &mut self,
        writes: &[(BorrowedFd<'_>, &[u8])],
    ) -> Vec<io::Result<usize>> {
        let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
        let operations = writes.iter().map(|(socket, bytes)| {
            opcode::Send::new(types::Fd(socket.as_raw_fd()), bytes.as_ptr(), bytes.len() as u32)
                .flags(flags)
                .build()
        });
        // SAFETY: `writes` borrows the sockets and buffers until this function returns.
        #[expect(unsafe_code, reason = "io_uring takes pointers")]
        let mut results = unsafe { self.run(operations) };
        let rest = writes[results.len()..].iter();
        results.extend(
            rest.map(|(socket, bytes)| SockRef::from(socket).send_with_flags(bytes, flags)),
        );
        results
    }

    /// Runs as many of the first operations as possible, and returns their results in order.
    ///
    /// # Safety
    ///
    /// The sockets and buffers of the operations must stay valid until this function returns.
    #[expect(unsafe_code, reason = "io_uring takes pointers")]
    unsafe fn run(
        &mut self,
        operations: impl Iterator<Item = squeue::Entry>,
    ) -> Vec<io::Result<usize>> {
        let Some(ring) = &mut self.ring else { return Vec::new() };
        let mut submissions = ring.submission();
        for (index, operation) in operations.enumerate() {
            // SAFETY: before this function returns, the operation has completed, or the ring was
            // closed without submitting it.
            if unsafe { submissions.push(&operation.user_data(index as u64)) }.is_err() {
                break;
            }
        }
        let queued = submissions.len();
        drop(submissions);
        if queued == 0 {
            return Vec::new();
        }
        let error = ring.submit().err();
        let submitted = queued - ring.submission().len();
        // Operations that cannot wait normally complete during `submit`.
        while ring.completion().len() < submitted {
            let wait = EnterFlags::GETEVENTS.bits();
            // SAFETY: this submits nothing, and passes no argument.
            drop(unsafe { ring.submitter().enter::<()>(0, submitted as u32, wait, None) });
        }
        let mut results: Vec<_> = (0..submitted).map(|_| Ok(0)).collect();
        for completion in ring.completion() {
            let result = completion.result();
            results[completion.user_data() as usize] =
                usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result));
        }
        if submitted < queued {
            let error = error.map(tracing::field::display);
            tracing::warn!(error, "io_uring has failed; using ordinary system calls instead");
            self.ring = None;
        }
        results
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    use super::*;

    /// More connections than fit into one batch. The first end of each is non-blocking.
    fn connections() -> Vec<(UnixStream, UnixStream)> {
        let connect = |_| {
            let (broker, client) = UnixStream::pair().unwrap();
            broker.set_nonblocking(true).unwrap();
            (broker, client)
        };
        (0..BATCH_SOCKETS + 8).map(connect).collect()
    }

    fn kinds(results: Vec<io::Result<usize>>) -> Vec<Result<usize, io::ErrorKind>> {
        results.into_iter().map(|result| result.map_err(|error| error.kind())).collect()
    }

    #[test]
    fn each_read_returns_the_data_or_the_error_of_its_socket() {
        for use_io_uring in [true, false] {
            let mut connections = connections();
            connections[0].1.shutdown(std::net::Shutdown::Write).unwrap();
            for (index, (_, client)) in connections.iter_mut().enumerate().skip(2) {
                client.write_all(&vec![index as u8; index]).unwrap();
            }
            let mut buffers = vec![[0; 64]; connections.len()];
            let sockets = connections.iter().map(|(broker, _)| broker.as_fd());
            let mut reads: Vec<_> = sockets.zip(buffers.iter_mut().map(|b| &mut b[..])).collect();
            let results = kinds(BatchIo::new(use_io_uring).recv_all(&mut reads));

            assert_eq!(results[..2], [Ok(0), Err(io::ErrorKind::WouldBlock)]);
            for index in 2..connections.len() {
                assert_eq!(results[index], Ok(index));
                assert_eq!(buffers[index][..index], vec![index as u8; index]);
            }
        }
    }

    #[test]
    fn a_full_or_closed_socket_does_not_hold_up_the_other_writes() {
        for use_io_uring in [true, false] {
            let mut connections = connections();
            while connections[0].0.write(&[0; 4096]).is_ok() {}
            connections[1].1.shutdown(std::net::Shutdown::Read).unwrap();
            let mut payloads: Vec<_> = (0..connections.len()).map(|n| vec![n as u8; 4]).collect();
            payloads[2] = vec![0; 64 << 20];
            let sockets = connections.iter().map(|(broker, _)| broker.as_fd());
            let writes: Vec<_> = sockets.zip(payloads.iter().map(Vec::as_slice)).collect();
            let results = kinds(BatchIo::new(use_io_uring).send_all(&writes));

            let errors = [Err(io::ErrorKind::WouldBlock), Err(io::ErrorKind::BrokenPipe)];
            assert_eq!(results[..2], errors);
            assert!(results[2].is_ok_and(|bytes| bytes < payloads[2].len()), "a partial write");
            for (index, (_, client)) in connections.iter_mut().enumerate().skip(3) {
                let mut received = [0; 4];
                client.read_exact(&mut received).unwrap();
                assert_eq!((results[index], received), (Ok(4), [index as u8; 4]));
            }
        }
    }
}
