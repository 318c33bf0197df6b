//! Opens the engine: locks the folder, loads the last checkpoint, replays the log and starts the
//! background loops.

use std::collections::VecDeque;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_storage::{
    AtomicLogOffset, DataFormat, LocalBucket, LogOffset, Position, QueueHandles, StorageError,
    Stores,
};
use sluice_storage_io::{Database, Disk, Space, WriteBatch};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::applier::{FrameApplier, replay, replay_history};
use super::backup::finish_restore;
use super::checkpoint::trigger::CheckpointDelays;
use super::checkpoint::{CheckpointKind, CheckpointProgress, Checkpointer};
use super::chunks::Chunk;
use super::chunks::cold_read::visit_stored_chunks;
use super::chunks::entry::MessageLocation;
use super::consumer_buffer::ConsumerBuffer;
use super::database::fjall_database::FjallDatabase;
use super::database::records::{CHECKPOINT_KEY, Checkpoint, chunk_list_key};
use super::database::state_files::files::io_error;
use super::folder::check::{CheckedFolder, check_log, replay_from, with_advice};
use super::folder::format_file;
use super::folder::unfinished_repair::refuse_unfinished_repair;
use super::format::{read_addressed_frame, read_key};
use super::history::recorder::Recorder;
use super::history::saver::Saver;
use super::history_reader::reader::EmbeddedHistory;
use super::links::{Link, Links};
use super::queue::records::{read_chunk_list, read_queue};
use super::queues::Queues;
use super::queues::conversion::convert_queues;
use super::startup_progress::StartupProgress;
use super::stores::durable_queues::{EmbeddedQueues, PAGE_READS};
use super::stores::publish_log::{EmbeddedLog, GroupDecisions};
use super::tables::{EmbeddedTables, Tables};
use super::wal::{CheckedLog, FolderLock, Frame, FrameKind, Wal};
use super::{Driver, Embedded, EmbeddedSettings, private_folders};

/// Unless the next checkpoint is urgent, the pause after a checkpoint is at least its duration
/// times this factor. This limits the CPU time that checkpoints use when many queues are busy.
const PAUSE_FACTOR: u32 = 9;
/// The upper limit for the pause that results from [`PAUSE_FACTOR`]. It is short because after a
/// crash, everything since the last checkpoint is routed again before clients can connect.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// The minimum pause before an early checkpoint that stores acknowledgements or removes expired
/// messages.
const ACK_PAUSE: Duration = Duration::from_millis(50);

/// The state after recovery, before any loop runs.
struct RecoveredEngine {
    wal: Wal,
    tables: Arc<Tables>,
    queues: Arc<Queues>,
    recorder: Arc<Recorder>,
    links: Arc<Links>,
    checkpoint: Checkpoint,
    /// Which member of a shared group the dispatcher chose for each message, since its last stored
    /// commit.
    decided: GroupDecisions,
}

impl Embedded {
    /// Opens the folder, and creates it if necessary. Fails if another process uses it. If the
    /// folder has damage that needs a [`Repair`](super::Repair), fails without changing it.
    pub fn open(path: &Path, settings: EmbeddedSettings) -> Result<(Self, Stores), StorageError> {
        let lock = FolderLock::take(path)?;
        refuse_unfinished_repair(path)?;
        let has_current_format = format_file::check(path).map_err(with_advice)?;
        lock.check_not_copied(path)?;
        finish_restore(path).map_err(|error| {
            StorageError::Unavailable(format!("cannot finish the restore of a backup: {error}"))
        })?;
        let startup = StartupProgress::watch("checking the data folder");
        let checked = CheckedFolder::check(path).map_err(with_advice)?;
        for description in checked.ignored() {
            tracing::warn!(description, "ignoring damaged or incomplete data");
        }
        // Everything above only reads, apart from completing a restore.
        if !has_current_format {
            format_file::write(path, &DataFormat::current()).map_err(io_error(path))?;
        }
        lock.mark_in_use().map_err(io_error(path))?;
        private_folders::close_existing(path);
        startup.step("opening the state database");
        let CheckedFolder { state, log, disk } = checked;
        let database = match state {
            Some(files) => {
                FjallDatabase::open_checked(&path.join("state"), files, settings.cache_bytes)
            }
            None => FjallDatabase::open(&path.join("state"), settings.cache_bytes),
        }?;
        let recovered = recover(&disk, Some(log), &database, &settings, &startup)?;
        let (embedded, stores) = start(recovered, Arc::new(database), settings, Driver::Thread)?;
        *embedded.lock.lock() = Some(lock);
        Ok((embedded, stores))
    }

    /// Opens the engine on a simulated disk and database. Instead of threads, it uses tasks of the
    /// current runtime.
    #[cfg(any(test, feature = "test-util"))]
    pub fn simulated(
        disk: Arc<dyn Disk>,
        database: Arc<impl Database + 'static>,
        settings: EmbeddedSettings,
    ) -> Result<(Self, Stores), StorageError> {
        build(disk, database, settings, Driver::Task, &StartupProgress::default())
    }
}

/// Recovers the engine from `disk` and `database`, and starts its background loops.
#[cfg(any(test, feature = "test-util"))]
pub(super) fn build(
    disk: Arc<dyn Disk>,
    database: Arc<dyn Database>,
    settings: EmbeddedSettings,
    driver: Driver,
    startup: &StartupProgress,
) -> Result<(Embedded, Stores), StorageError> {
    let recovered = recover(&disk, None, &*database, &settings, startup)?;
    start(recovered, database, settings, driver)
}

/// Starts the background loops.
fn start(
    recovered: RecoveredEngine,
    database: Arc<dyn Database>,
    settings: EmbeddedSettings,
    driver: Driver,
) -> Result<(Embedded, Stores), StorageError> {
    let RecoveredEngine { wal, tables, queues, recorder, links, checkpoint, decided } = recovered;
    let end = wal.end();
    // If the dispatcher has never committed, it starts at the first segment.
    let committed = checkpoint.committed.max(wal.first());
    let state = checkpoint.state.clone();
    queues.set_replay_end(end);
    recorder.resume(&wal, committed);
    let consumer_buffer =
        Arc::new(ConsumerBuffer::new(settings.clone(), wal.incarnation(), committed, state, end));
    let replay_from = replay_from(&checkpoint);
    let progress =
        CheckpointProgress::new(checkpoint, replay_from, database.bytes(Space::Relocated));
    let checkpointer = Arc::new(Checkpointer {
        saver: Saver::new(&recorder, &database, queues.tenants()),
        recorder,
        links,
        database,
        tables,
        queues,
        consumer_buffer,
        wal: wal.clone(),
        applied: Arc::new(AtomicLogOffset::new(end)),
        checkpoint_trigger: Arc::default(),
        problem: Arc::new(Mutex::new(None)),
        damage: Arc::default(),
        sync_every: settings.sync_every,
        progress: Mutex::new(progress),
    });
    for lost in wal.lost_tails() {
        remove_lost_qos_0_entries(&checkpointer, lost)?;
    }
    checkpointer.pointers().report_damaged_segments();
    let stores = create_stores(&checkpointer, driver, &settings, decided);
    wal.start(Box::new(frame_applier(&checkpointer)), driver)?;
    let checkpoints = write_checkpoints(Arc::clone(&checkpointer), settings.checkpoint_every);
    let checkpoint_loop = driver.spawn("checkpoint", checkpoints)?;
    let embedded = Embedded {
        checkpointer,
        checkpoint_loop: Mutex::new(Some(checkpoint_loop)),
        lock: Mutex::new(None),
    };
    Ok((embedded, stores))
}

/// Integrations also queue QoS 0 messages, which are not synced. A power failure or a failed sync
/// can lose such a message even though a checkpoint has stored its queue entry. This function
/// removes the entries that point into the `lost` part of the log, because reading them would
/// report damage.
fn remove_lost_qos_0_entries(
    checkpointer: &Checkpointer,
    lost: &Range<LogOffset>,
) -> Result<(), StorageError> {
    let Checkpointer { database, queues, .. } = checkpointer;
    for key in queues.integration_keys() {
        let found = queues.shard(&key).queues.get(&key).and_then(|queue| {
            let keys = queue.chunks().pointing_into(lost.start, lost.end)?;
            Some((queue.meta().number, queue.meta().incarnation, keys))
        });
        let Some((number, incarnation, keys)) = found else { continue };
        let mut seqs = Vec::new();
        // A damaged chunk is reported when the integration reads it.
        visit_stored_chunks(&**database, number, keys, &mut Vec::new(), &mut |seq, entry| {
            if let MessageLocation::Pointer { offset, .. } = entry.location
                && lost.contains(&offset)
            {
                seqs.push(seq);
            }
            Ok(true)
        })?;
        // An earlier start may already have removed the entries.
        let count = queues.unacknowledged(&key, number, &seqs).map_or(0, |left| left.len());
        if count > 0 {
            queues.remove_entries(&key, incarnation, &seqs);
            tracing::warn!(queue = %key, count, "unsynced messages were lost in a crash");
        }
    }
    Ok(())
}

fn frame_applier(checkpointer: &Checkpointer) -> FrameApplier {
    FrameApplier {
        tables: Arc::clone(&checkpointer.tables),
        queues: Arc::clone(&checkpointer.queues),
        consumer_buffer: Arc::clone(&checkpointer.consumer_buffer),
        applied: Arc::clone(&checkpointer.applied),
        recorder: Arc::clone(&checkpointer.recorder),
        new_items: Vec::new(),
        checkpoint_trigger: Arc::clone(&checkpointer.checkpoint_trigger),
    }
}

fn create_stores(
    checkpointer: &Arc<Checkpointer>,
    driver: Driver,
    settings: &EmbeddedSettings,
    decided: GroupDecisions,
) -> Stores {
    let log = EmbeddedLog {
        wal: checkpointer.wal.clone(),
        consumer_buffer: Arc::clone(&checkpointer.consumer_buffer),
        tables: Arc::clone(&checkpointer.tables),
        recorder: Arc::clone(&checkpointer.recorder),
        driver,
        applied: Arc::clone(&checkpointer.applied),
        decided: Mutex::new(decided),
        engine: Arc::clone(checkpointer),
        problem: Arc::clone(&checkpointer.problem),
        damage: Arc::clone(&checkpointer.damage),
    };
    let tables = EmbeddedTables {
        tables: Arc::clone(&checkpointer.tables),
        wal: checkpointer.wal.clone(),
        database: Arc::clone(&checkpointer.database),
        max_dirty_bytes: settings.max_unsaved_row_bytes,
    };
    let queues = EmbeddedQueues {
        queues: Arc::clone(&checkpointer.queues),
        wal: checkpointer.wal.clone(),
        database: Arc::clone(&checkpointer.database),
        driver,
        checkpointer: Arc::clone(checkpointer),
        checkpoint_trigger: Arc::clone(&checkpointer.checkpoint_trigger),
        reads: Semaphore::new(PAGE_READS),
        damage: Arc::clone(&checkpointer.damage),
        shared_frames: Arc::default(),
    };
    let log = Arc::new(log);
    let history = Arc::new(EmbeddedHistory::new(checkpointer, driver));
    Stores {
        history: Arc::<EmbeddedHistory>::clone(&history),
        facts: history,
        log: Arc::<EmbeddedLog>::clone(&log),
        local_log: Some(log),
        tables: Arc::new(tables),
        queues: QueueHandles::new(Arc::new(queues)),
        leases: None,
        quota_bucket: Arc::new(LocalBucket::new(&settings.quota_windows)),
        device_bucket: Arc::new(LocalBucket::new(&[])),
        peers: None,
    }
}

/// Writes checkpoints until the engine stops. If a checkpoint fails, the next one retries its work.
async fn write_checkpoints(checkpointer: Arc<Checkpointer>, interval: Duration) {
    let mut last_duration = Duration::ZERO;
    let mut last_regular = Instant::now();
    loop {
        let pause = (last_duration * PAUSE_FACTOR).min(LONGEST_PAUSE);
        let regular = interval.max(pause);
        let soon = ACK_PAUSE.max(pause).min(regular);
        checkpointer
            .checkpoint_trigger
            .wait(CheckpointDelays { urgent: last_duration.min(pause), soon, regular })
            .await;
        if checkpointer.checkpoint_trigger.stopped() {
            return;
        }
        let started = Instant::now();
        let is_regular = started - last_regular >= regular;
        if is_regular {
            last_regular = started;
        }
        let kind = if is_regular { CheckpointKind::Regular } else { CheckpointKind::Early };
        // Treat a failed checkpoint as slow. It has freed no memory, so the next one would
        // otherwise be triggered immediately.
        last_duration = if checkpointer.write(kind).is_ok() { started.elapsed() } else { interval };
    }
}

/// Loads the last checkpoint, and replays the log from there, or from the dispatcher's stored
/// commit if that is earlier. `checked` saves checking the log a second time.
fn recover(
    disk: &Arc<dyn Disk>,
    checked: Option<CheckedLog>,
    database: &dyn Database,
    settings: &EmbeddedSettings,
    startup: &StartupProgress,
) -> Result<RecoveredEngine, StorageError> {
    startup.step("loading queues");
    let found = database.get(Space::Meta, CHECKPOINT_KEY)?;
    let stored_checkpoint = found.as_deref().map(Checkpoint::decode).transpose()?;
    let tables = Arc::new(Tables::new());
    let queues = Arc::new(load_queues(database, settings)?);
    let checkpoint = stored_checkpoint.clone().unwrap_or_default();
    let applied = checkpoint.applied;
    let checked = match checked.filter(|log| log.replay_from() == replay_from(&checkpoint)) {
        Some(checked) => checked,
        None => check_log(disk, stored_checkpoint.as_ref())?,
    };
    let recorder = Arc::new(Recorder::load(database, applied, settings.max_unsaved_row_bytes)?);
    let links = Arc::new(Links::default());
    let mut decided = GroupDecisions::new();
    startup.step("replaying the log");
    let wal = Wal::recover(checked, settings.wal.clone(), &mut |offset, kind, metadata, body| {
        startup.add_read_bytes((metadata.len() + body.len()) as u64);
        // Collect the dispatcher's decisions about which member of a shared group got a message.
        // The dispatcher must not choose again when it routes these messages a second time.
        if kind == FrameKind::Addressed && offset >= checkpoint.committed {
            let (.., copies) = read_addressed_frame(&metadata)?;
            let position = Position { partition: 0, offset };
            decided.extend(copies.iter().filter_map(|copy| Some((position, copy.decision()?))));
        }
        if kind == FrameKind::Addressed
            && let Some(link) = Link::decode(&body)?
        {
            links.recover(offset, &link);
        }
        // The checkpoint covers the frames below `applied`. Subscriptions and retained messages are
        // saved only up to `committed`, so `replay` checks each row itself.
        if offset < applied && kind != FrameKind::Rows {
            return Ok(());
        }
        replay(&tables, &queues, offset, kind, &metadata, &body, &checkpoint)?;
        if recorder.is_on() {
            replay_history(&recorder, offset, &Frame { kind, metadata, body, decoded: None })?;
        }
        Ok(())
    })?;
    if !checkpoint.clean {
        queues.recover_after_crash();
    }
    convert_queues(database, &queues)?;
    queues.index_pointers();
    links.close_below(wal.first());
    // Clear the `clean` flag, so that the next startup detects a crash. Also store the log's
    // incarnation before the first frame is written, for `check_log`.
    let log = wal.incarnation();
    let checkpoint = Checkpoint { log, clean: false, ..checkpoint };
    let mut changes = WriteBatch::default();
    changes.put(Space::Meta, CHECKPOINT_KEY.to_vec(), checkpoint.encode());
    database.commit(changes)?;
    database.sync()?;
    Ok(RecoveredEngine { wal, tables, queues, recorder, links, checkpoint, decided })
}

fn load_queues(
    database: &dyn Database,
    settings: &EmbeddedSettings,
) -> Result<Queues, StorageError> {
    let queues = Queues::new(settings.clone());
    database.scan(Space::Queues, &[], &[], &mut |key, record| {
        let (meta, chunks) = read_queue(record)?;
        let chunks = match chunks {
            Some(chunks) => chunks,
            None => load_chunk_list(database, meta.number)?,
        };
        queues.insert_stored(read_key(key)?, meta, chunks);
        Ok(true)
    })?;
    Ok(queues)
}

fn load_chunk_list(database: &dyn Database, number: u64) -> Result<VecDeque<Chunk>, StorageError> {
    let record = database.get(Space::Entries, &chunk_list_key(number))?;
    let missing =
        || StorageError::Damaged(format!("queue {number}: the list of chunks is missing"));
    read_chunk_list(&record.ok_or_else(missing)?)
}
