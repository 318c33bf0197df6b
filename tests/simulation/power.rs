//! Simulated power failures, which can happen between any two changes to the disk.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use parking_lot::Mutex;
use sluice_storage_io::{Disk, DiskFile};
use sluice_storage_testing::simulated::{MemoryDatabase, SimDisk};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::sync::Notify;

use crate::rng::Rng;

/// A node's power supply. After a power failure, nothing that the node still does has an effect.
#[derive(Debug, Default)]
pub(crate) struct Power {
    is_lost: AtomicBool,
    lost: Notify,
}

impl Power {
    pub(crate) fn cut(&self) {
        self.is_lost.store(true, Ordering::Relaxed);
        self.lost.notify_waiters();
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Relaxed)
    }

    pub(crate) async fn lost(&self) {
        let lost = self.lost.notified();
        tokio::pin!(lost);
        lost.as_mut().enable();
        if !self.is_lost() {
            lost.await;
        }
    }
}

/// The node's end of a connection. It stops working after a power failure.
pub(crate) struct NodeSocket {
    pub(crate) stream: DuplexStream,
    pub(crate) power: Arc<Power>,
}

impl NodeSocket {
    fn check(&self) -> io::Result<()> {
        if self.power.is_lost() { Err(io::ErrorKind::BrokenPipe.into()) } else { Ok(()) }
    }
}

impl AsyncRead for NodeSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check()?;
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for NodeSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check()?;
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check()?;
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// The storage after a power failure.
pub(crate) struct Image {
    pub(crate) disk: SimDisk,
    pub(crate) database: MemoryDatabase,
}

/// The disk that holds the log. Power can fail just before any operation that changes the disk. The
/// state of the log and the database at that moment is then saved as an [`Image`].
#[derive(Clone)]
pub(crate) struct CrashableDisk {
    inner: Arc<Inner>,
}

struct Inner {
    disk: SimDisk,
    database: Arc<MemoryDatabase>,
    power: Arc<Power>,
    countdown: Mutex<Countdown>,
}

struct Countdown {
    rng: Rng,
    /// The number of disk changes that remain until the power fails.
    left: Option<u64>,
    image: Option<Image>,
}

impl std::fmt::Debug for CrashableDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("CrashableDisk")
    }
}

impl CrashableDisk {
    pub(crate) fn new(
        disk: SimDisk,
        database: Arc<MemoryDatabase>,
        power: Arc<Power>,
        rng: Rng,
    ) -> Self {
        let countdown = Mutex::new(Countdown { rng, left: None, image: None });
        CrashableDisk { inner: Arc::new(Inner { disk, database, power, countdown }) }
    }

    pub(crate) fn sim(&self) -> &SimDisk {
        &self.inner.disk
    }

    pub(crate) fn database(&self) -> &MemoryDatabase {
        &self.inner.database
    }

    /// Simulates a power failure once `changes` more changes have been made, just before the next
    /// one.
    pub(crate) fn cut_power_after(&self, changes: u64) {
        self.inner.countdown.lock().left = Some(changes);
    }

    /// Cancels the planned power failure and all faults.
    pub(crate) fn remove_faults(&self) {
        self.inner.countdown.lock().left = None;
        self.sim().fail_writes(0);
        self.sim().fail_syncs(0);
        self.sim().fail_write_after(u64::MAX);
        self.sim().limit_space(None);
        self.database().fail(false);
    }

    /// Simulates a power failure, unless one has already happened, and returns the saved state.
    pub(crate) fn cut_power_and_take_image(&self) -> Image {
        let inner = &self.inner;
        let mut countdown = inner.countdown.lock();
        inner.cut_power_and_save_image(&mut countdown);
        countdown.image.take().expect("the image was saved when the power was lost")
    }

    fn tick(&self) {
        let mut countdown = self.inner.countdown.lock();
        match countdown.left {
            Some(0) => {
                countdown.left = None;
                self.inner.cut_power_and_save_image(&mut countdown);
            }
            Some(left) => countdown.left = Some(left - 1),
            None => {}
        }
    }
}

impl Inner {
    fn cut_power_and_save_image(&self, countdown: &mut Countdown) {
        if self.power.is_lost() {
            return;
        }
        self.power.cut();
        let keep = countdown.rng.below(self.database.unsynced() as u64 + 1) as usize;
        let database = self.database.crash(keep);
        countdown.image = Some(Image { disk: self.disk.crash(), database });
    }
}

impl Disk for CrashableDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        self.sim().list()
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        self.tick();
        let file = self.sim().create(name, bytes)?;
        Ok(Arc::new(CrashableFile { file, disk: self.clone() }))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.sim().open(name)?;
        Ok(Arc::new(CrashableFile { file, disk: self.clone() }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.tick();
        self.sim().rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.tick();
        self.sim().remove(name)
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.tick();
        self.sim().sync_dir()
    }

    fn location(&self) -> String {
        self.sim().location()
    }
}

#[derive(Debug)]
struct CrashableFile {
    file: Arc<dyn DiskFile>,
    disk: CrashableDisk,
}

impl DiskFile for CrashableFile {
    fn write_at(&self, parts: &[IoSlice<'_>], offset: u64) -> io::Result<usize> {
        self.disk.tick();
        self.file.write_at(parts, offset)
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buf, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.tick();
        self.file.sync()
    }

    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn grow(&self, bytes: u64) -> io::Result<()> {
        self.disk.tick();
        self.file.grow(bytes)
    }

    fn truncate(&self, bytes: u64) -> io::Result<()> {
        self.disk.tick();
        self.file.truncate(bytes)
    }
}
