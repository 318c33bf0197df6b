//! The worker of a queue partition. It loads the checkpoint, replays the log silently, announces
//! itself, and then serves the partition. It is one task with several loops.
//!
//! | module | contents |
//! |---|---|
//! | `store` | where the bytes of each payload are |
//! | `links` | the output to each node |
//! | `waiting` | notices that cannot be sent yet |
//! | `overflows` | the queues that exceed their limit |
//! | `shared` | the data of all loops |
//! | `notices` | loads the payloads of notices |
//! | `apply` | applies the queue log |
//! | `saver` | writes the payload log |
//! | `shelf` | writes and checks the cache |
//! | `scanner` | reads the payload log |
//! | `checkpoints` | saves the state |
//! | `memory` | waits until the partition fits, and reports its size |
//! | `census` | counts what the queues store |
//! | `room` | reports that, and closes the largest queues when room is short |
//! | `upkeep` | reports, sweeps, limits bursts, and counts drops |

mod apply;
mod census;
mod checkpoints;
mod links;
mod memory;
mod notices;
mod overflows;
mod room;
mod saver;
mod scanner;
mod shared;
mod shelf;
mod store;
mod upkeep;
mod waiting;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::{join, join_all};
use sluice_cluster_control::{Assignment, Checkpoint, Watched};
use sluice_cluster_services::LogId;
use sluice_storage::{BoxFuture, MessageRef, StorageError};

use self::links::Links;
use self::memory::Reservation;
use self::overflows::Overflows;
use self::shared::{Applied, CacheState, Core, Owner};
use self::store::Store;
use self::waiting::Waiting;
use crate::application::{Applications, Forwarder, Host};
use crate::group::Groups;
use crate::partition::Partition;
use crate::payloads::PayloadId;

pub(crate) use shared::Owners;
pub(crate) use shelf::shelf_name;

/// Loads run concurrently, so that those that need the payload log do not stop all others.
const LOADS: usize = 4;

pub(crate) async fn work(node: Arc<Owners>, assignment: Assignment) -> Result<(), StorageError> {
    let log = assignment.log();
    let memory = tokio::select! {
        biased;
        reserved = Reservation::acquire(&node, &assignment) => reserved?,
        () = assignment.stopped() => return Ok(()),
    };
    assignment.begin_start();
    let checkpoint = node.requests.control().load_checkpoint(log).await?;
    let size = checkpoint.state.len() as u64;
    let forwarder = Forwarder::new(node.requests.clone(), Arc::clone(&node.topics), log.partition);
    let owner = &new_owner(node, log, checkpoint, &memory)?;
    let stopped = join(
        checkpoints::save_until(owner, upkeep::cut_until_stopped(owner, &assignment), size),
        upkeep::count_drops_until_stopped(owner, &assignment),
    );
    tokio::select! {
        biased;
        Err(error) = apply::follow(owner, &forwarder) => Err(error),
        never = saver::save_payloads(owner) => match never {},
        never = saver::delete_payloads(owner) => match never {},
        served = serve(owner, &assignment, &forwarder) => served,
        ((), ()) = stopped => Ok(()),
    }
}

fn new_owner(
    node: Arc<Owners>,
    log: LogId,
    checkpoint: Checkpoint,
    memory: &Reservation,
) -> Result<Owner, StorageError> {
    let control = node.requests.control();
    let core = Core {
        state: Partition::decode(&checkpoint.state)?,
        peak_index_bytes: memory.bytes(),
        applied: Applied { position: checkpoint.position, ..Applied::default() },
        is_replaying: true,
        // One node may have to own all partitions.
        store: Store::new((node.settings.payload_share() / control.layout().queue as usize).max(1)),
        cache: CacheState::default(),
        links: Links::new(control.clone(), log.partition, Arc::clone(&node.next_bundle)),
        waiting: Waiting::default(),
        overflows: Overflows::new(&node.requests.settings().get(), node.requests.own_limits()),
    };
    let shelf = shelf_name(control.incarnation(), log.partition);
    Ok(Owner { node, log, shelf, core: Watched::new(core) })
}

/// The loops that need the current state.
async fn serve(
    owner: &Owner,
    assignment: &Assignment,
    forwarder: &Forwarder,
) -> Result<(), StorageError> {
    owner.until(|core| !core.is_replaying).await;
    assignment.end_start();
    let host = ForwarderHost { owner, seen_records: AtomicU64::new(0) };
    tokio::select! {
        biased;
        never = notices::send_waiting(owner, true) => match never {},
        _ = join_all((0..LOADS).map(|_| notices::send_waiting(owner, false))) => Ok(()),
        _ = forwarder.run(&host) => Ok(()),
        never = shelf::keep_shelf(owner) => match never {},
        never = scanner::scan_when_needed(owner) => match never {},
        Err(error) = upkeep::tick(owner, assignment, forwarder) => Err(error),
        never = upkeep::sweep(owner) => match never {},
    }
}

struct ForwarderHost<'a> {
    owner: &'a Owner,
    seen_records: AtomicU64,
}

impl Host for ForwarderHost<'_> {
    fn look<T>(&self, look: impl FnOnce(&Applications, &Groups) -> T) -> T {
        let state = &self.owner.core.borrow().state;
        look(state.applications(), state.groups())
    }

    fn load(&self, ids: Vec<PayloadId>) -> BoxFuture<'_, Option<Vec<MessageRef>>> {
        Box::pin(async move {
            let loaded = notices::load(self.owner, ids.iter().copied().collect()).await;
            ids.iter().map(|id| loaded.get(id).cloned()).collect()
        })
    }

    fn changed(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.owner.until(|core| {
            self.seen_records.swap(core.applied.records, Ordering::Relaxed) != core.applied.records
        }))
    }
}
