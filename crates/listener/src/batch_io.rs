//! Reads from or writes to many sockets with one system call, using io_uring (docs/decisions/033).
//! Without io_uring, each socket needs its own system call.
//!
//! An operation that fails in io_uring is repeated with its own system call, because the error may
//! come from io_uring and not from the socket. All sockets must be non-blocking.

use std::io::{self, Read};
use std::os::fd::{AsRawFd, BorrowedFd};

use io_uring::{EnterFlags, IoUring, opcode, squeue, types};
use sluice_limits::SOCKETS_PER_SYSTEM_CALL;
use socket2::SockRef;

pub(crate) struct BatchIo {
    ring: Option<IoUring>,
}

impl BatchIo {
    pub(crate) fn new(use_io_uring: bool) -> Self {
        // `setup_submit_all` keeps one failed operation from cancelling the others. It needs Linux
        // 5.18.
        let setup = || IoUring::builder().setup_submit_all().build(SOCKETS_PER_SYSTEM_CALL as u32);
        let report = |error: &io::Error| tracing::debug!(%error, "io_uring is not available");
        Self { ring: use_io_uring.then(setup).and_then(|ring| ring.inspect_err(report).ok()) }
    }

    /// Reads once from each socket. Returns the results in the same order.
    pub(crate) fn recv_each(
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
        let mut transferred = unsafe { self.run(operations) }.into_iter();
        let finish = |(socket, buffer): &mut (BorrowedFd<'_>, &mut [u8])| match transferred.next() {
            Some(Some(bytes)) => Ok(bytes),
            Some(None) | None => (&*SockRef::from(&*socket)).read(buffer),
        };
        reads.iter_mut().map(finish).collect()
    }

    /// Writes once to each socket. Returns the results in the same order.
    pub(crate) fn send_each(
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
        let mut transferred = unsafe { self.run(operations) }.into_iter();
        let finish = |(socket, unsent): &(BorrowedFd<'_>, &[u8])| match transferred.next() {
            Some(Some(bytes)) => Ok(bytes),
            Some(None) | None => SockRef::from(socket).send_with_flags(unsent, flags),
        };
        writes.iter().map(finish).collect()
    }

    /// Runs the operations that fit into the ring, and skips the rest. For each that ran, returns
    /// the number of bytes transferred, or `None` if it failed.
    ///
    /// # Safety
    ///
    /// The sockets and buffers of the operations must stay valid until this function returns.
    #[expect(unsafe_code, reason = "io_uring takes pointers")]
    unsafe fn run(
        &mut self,
        operations: impl Iterator<Item = squeue::Entry>,
    ) -> Vec<Option<usize>> {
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
        // Non-blocking operations normally complete during `submit`.
        while ring.completion().len() < submitted {
            let wait = EnterFlags::GETEVENTS.bits();
            // SAFETY: this submits nothing, and passes no argument.
            drop(unsafe { ring.submitter().enter::<()>(0, submitted as u32, wait, None) });
        }
        let mut results = vec![None; submitted];
        for completion in ring.completion() {
            results[completion.user_data() as usize] = usize::try_from(completion.result()).ok();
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
        (0..SOCKETS_PER_SYSTEM_CALL + 8).map(connect).collect()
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
            let results = kinds(BatchIo::new(use_io_uring).recv_each(&mut reads));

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
            let results = kinds(BatchIo::new(use_io_uring).send_each(&writes));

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
