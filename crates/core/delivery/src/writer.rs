//! The writer task of a connection.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use sluice_limits::QUEUE_PAGE_BYTES;
use sluice_storage::{
    AppendOutcome, BoxFuture, Incarnation, Page, QueueKey, SessionQueues, StorageError,
    pending_append,
};
use sluice_telemetry::{metrics, task};
use tokio::io::AsyncWrite;
use tokio::time::{Instant, timeout, timeout_at};

use super::backlog_memory::UNIT_BYTES;
use super::out_buffer::OutBuffer;
use super::queue_delivery::WriterAction;
use super::{Outbox, OutboxOwner};

/// How long a closing connection may take to accept the buffered bytes.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the outbox stays open after a failed write, so that the session task can read the
/// client's last acknowledgements. That task normally closes the outbox sooner.
const LAST_ACKS_TIMEOUT: Duration = Duration::from_millis(100);

/// Delay before reading a queue again after an error.
const READ_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Why the loop of a writer task has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriterExit {
    /// The outbox was closed, and everything is written.
    Closed,
    /// The socket has failed, or did not accept the last bytes in time.
    Failed,
    /// There is nothing to do. The outbox starts another task when there is.
    Idle,
}

/// Writes the contents of the outbox, and reads the session's queue as capacity allows. No write
/// waits for the read side of the connection (INV-10). Ends when the socket fails, when the outbox
/// is closed and empty, or when there is nothing to do and the outbox can start another task.
pub async fn write<W: AsyncWrite + Unpin>(
    outbox: Arc<Outbox>,
    mut io: W,
    owner: Weak<dyn OutboxOwner>,
) {
    let exit = run(&outbox, &mut io).await.unwrap_or(WriterExit::Failed);
    if exit == WriterExit::Idle {
        return;
    }
    if exit == WriterExit::Failed {
        // Wait for the last acknowledgements, which a closed outbox would ignore.
        drop(Box::pin(timeout(LAST_ACKS_TIMEOUT, outbox.wait_until(|state| state.closing))).await);
    }
    // The session task notices a broken socket by itself, but not a closed outbox. It would keep
    // waiting for a client that leaves its side open or has stopped reading. So if the outbox was
    // closed, tell the connection (`owner`) to end, whether or not the last write succeeded.
    let must_notify = outbox.is_closing();
    outbox.close(None);
    if exit == WriterExit::Closed {
        let shutdown = poll_fn(|cx| Pin::new(&mut io).poll_shutdown(cx));
        // The socket is closed in any case, so the result does not matter.
        drop(Box::pin(timeout(CLOSE_TIMEOUT, shutdown)).await);
    }
    outbox.set_closed();
    if must_notify && let Some(owner) = owner.upgrade() {
        owner.write_side_ended();
    }
}

type ReadPage = BoxFuture<'static, Result<Page, StorageError>>;

async fn run(outbox: &Arc<Outbox>, io: &mut (impl AsyncWrite + Unpin)) -> io::Result<WriterExit> {
    let mut reading: Option<ReadPage> = None;
    loop {
        match outbox.next_work() {
            WriterAction::Write(buffer) => {
                let write = Box::pin(write_all(outbox, io, buffer));
                read_during(write, &mut reading, |page| outbox.page_read(page)).await?;
            }
            WriterAction::ReadQueue { queue, incarnation, after_seq, max_messages } => {
                let (queues, outbox) = (outbox.queues(), Arc::clone(outbox));
                let is_memory_short = outbox.state.lock().output.backlog().budget_is_exhausted();
                let max_bytes = if is_memory_short { UNIT_BYTES } else { QUEUE_PAGE_BYTES };
                reading = Some(Box::pin(async move {
                    let started = Instant::now();
                    let page = read_queue(
                        &*queues,
                        &queue,
                        incarnation,
                        after_seq,
                        max_messages,
                        max_bytes,
                    );
                    let page = outbox.read_beside_leases(page).await;
                    metrics::QUEUE_PAGE_READ_TIME.observe(started.elapsed());
                    if let Err(error) = &page {
                        delay_retry(&queue, error).await;
                    }
                    page
                }));
            }
            WriterAction::Ask(round) => {
                task::spawn("topic questions", Arc::clone(outbox).ask(*round));
            }
            WriterAction::Close => return Ok(WriterExit::Closed),
            WriterAction::Stop => return Ok(WriterExit::Idle),
            WriterAction::Wait(until) => {
                let Some(read_page) = reading.as_mut() else {
                    wait_for_work(outbox, until).await;
                    continue;
                };
                let page = tokio::select! {
                    biased;
                    page = read_page => page,
                    // There is something to write while the page is being read.
                    () = outbox.writer.notified() => continue,
                };
                reading = None;
                outbox.page_read(page);
            }
        }
    }
}

/// Waits for `write`, and keeps polling `reading` meanwhile. Embedded storage reads only a few
/// pages from disk at a time, each with a semaphore permit. A read that is not polled would keep
/// its permit, so a client with a full socket would block the page reads of others (INV-4).
async fn read_during(
    mut write: impl Future<Output = io::Result<()>> + Unpin,
    reading: &mut Option<ReadPage>,
    page_read: impl FnOnce(Result<Page, StorageError>),
) -> io::Result<()> {
    if let Some(read_page) = reading.as_mut() {
        let page = tokio::select! {
            biased;
            // The read comes first, so that it advances even if every write completes at once.
            page = read_page => page,
            written = &mut write => return written,
        };
        *reading = None;
        page_read(page);
    }
    write.await
}

/// Reads a page of the queue. If the client has sent PUBREC for messages on this page, stores those
/// PUBRECs again before any PUBREL is sent (INV-1): the previous connection may have ended before
/// they were durable.
async fn read_queue(
    queues: &dyn SessionQueues,
    queue: &QueueKey,
    incarnation: Incarnation,
    after_seq: u64,
    max_messages: usize,
    max_bytes: usize,
) -> Result<Page, StorageError> {
    let page = queues.read(queue, incarnation, after_seq, max_messages, max_bytes).await?;
    let with_pubrec = page.messages.iter().filter(|message| message.has_pubrec);
    let seqs: Vec<u64> = with_pubrec.map(|message| message.seq).collect();
    if !seqs.is_empty() {
        let (callback, mut pending) = pending_append();
        // The callback serves only this append, so any ID will do.
        let append_id = 0;
        queues.mark_received(queue, incarnation, &seqs, callback, append_id);
        if !matches!(pending.outcome().await, AppendOutcome::Stored(_)) {
            return Err(StorageError::Unavailable("cannot store PUBRECs".into()));
        }
    }
    Ok(page)
}

/// Sleeps if the error is temporary, because the writer task then repeats the read.
async fn delay_retry(queue: &QueueKey, error: &StorageError) {
    match error {
        StorageError::Unavailable(_) | StorageError::Rejected(_) => {
            tracing::debug!(%queue, %error, "queue cannot be read yet");
            tokio::time::sleep(READ_RETRY_DELAY).await;
        }
        StorageError::Damaged(_) | StorageError::Fenced => {}
    }
}

/// Waits until the task is woken or the deadline `until` has passed.
async fn wait_for_work(outbox: &Outbox, until: Option<Instant>) {
    let woken = outbox.writer.notified();
    match until {
        None => woken.await,
        Some(until) => drop(Box::pin(timeout_at(until, woken)).await),
    }
}

async fn write_all(
    outbox: &Arc<Outbox>,
    io: &mut (impl AsyncWrite + Unpin),
    mut buffer: Box<OutBuffer>,
) -> io::Result<()> {
    let client = || outbox.settings().client_id;
    // `step` refers to "Steps of a PUBLISH" in the crate documentation.
    tracing::trace!(step = 11, client = %client(), bytes = buffer.len(), "writing");
    // Set when the outbox is closing: a slow client must not delay the close.
    let mut deadline = None;
    loop {
        let write = poll_fn(|cx| {
            if buffer.is_empty() {
                // The transport may have buffered something, for example a TLS record.
                return Pin::new(&mut *io).poll_flush(cx).map_ok(|()| 0);
            }
            let (slices, count) = buffer.slices();
            let polled = Pin::new(&mut *io).poll_write_vectored(cx, &slices[..count]);
            if polled.is_pending() {
                outbox.state.lock().output.set_socket_full();
            }
            polled
        });
        let written = if outbox.is_closing() {
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + CLOSE_TIMEOUT);
            Box::pin(timeout_at(deadline, write)).await??
        } else {
            // Closing the outbox wakes this task, even while the socket accepts nothing.
            tokio::select! {
                biased;
                written = write => written?,
                () = outbox.writer.notified() => continue,
            }
        };
        if buffer.is_empty() {
            break;
        }
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        outbox.bytes_written(buffer.advance(written));
    }
    buffer.observe(&metrics::DELIVERY);
    buffer.recycle();
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::sync::Semaphore;

    use super::*;

    /// INV-4: a client with a full socket does not keep its permit to read a page from disk.
    #[tokio::test(start_paused = true)]
    async fn a_blocked_write_does_not_suspend_a_read() {
        static DISK: Semaphore = Semaphore::const_new(1);
        let permit = DISK.acquire().await;
        let mut reading: Option<ReadPage> = Some(Box::pin(async move {
            tokio::task::yield_now().await;
            drop(permit);
            Err(StorageError::Fenced)
        }));
        let mut is_read = false;
        let write = read_during(std::future::pending(), &mut reading, |_| is_read = true);
        assert!(timeout(CLOSE_TIMEOUT, write).await.is_err());
        assert!(is_read && DISK.available_permits() == 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_read_is_not_repeated_at_once() {
        let queue = QueueKey::Device(sluice_mqtt::ClientId::new("c"));
        for error in [StorageError::Unavailable("down".into()), StorageError::Rejected("no".into())]
        {
            assert!(
                timeout(READ_RETRY_DELAY / 2, delay_retry(&queue, &error)).await.is_err(),
                "{error}"
            );
        }
    }
}
