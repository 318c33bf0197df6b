//! Saves the state, so that a take-over replays only a short log.

use std::time::Duration;

use sluice_cluster_control::Checkpoint;
use sluice_storage::StorageError;
use tokio::time::{sleep, timeout};

use super::shared::{Owner, TICK};

/// A state that changes little is saved after this time, plus the same for each MiB of its size.
const QUIET_INTERVAL: Duration = Duration::from_secs(30);
/// A stopping owner leaves a shorter log to its successor, which is faster than saving.
const MIN_LAST_BYTES: u64 = 256 << 10;

/// Returns after `stopped`. `size` is that of the checkpoint that the owner has started from.
pub(super) async fn save_until(owner: &Owner, stopped: impl Future<Output = ()>, mut size: u64) {
    let mut saved_bytes = 0;
    let regular = async {
        loop {
            owner.until(|core| !core.is_replaying && core.applied.bytes > saved_bytes).await;
            let due = saved_bytes + owner.node.settings.checkpoint_bytes.max(2 * size);
            let interval = QUIET_INTERVAL * (1 + (size >> 20) as u32);
            timeout(interval, owner.until(|core| core.applied.bytes >= due)).await.ok();
            if let Ok(saved) = save(owner).await {
                (saved_bytes, size) = saved;
            }
            sleep(TICK).await;
        }
    };
    tokio::select! {
        biased;
        () = stopped => {}
        () = regular => {}
    }
    let applied = owner.core.borrow().applied;
    if applied.bytes - saved_bytes >= MIN_LAST_BYTES.max(2 * size) {
        owner.core.change(|core| core.store.close());
        save(owner).await.ok();
    }
}

/// Returns how many bytes of the log the checkpoint covers, and its own size.
async fn save(owner: &Owner) -> Result<(u64, u64), StorageError> {
    let (applied, state, index_bytes) = {
        let core = owner.core.borrow();
        (core.applied, core.state.encode(), core.state.payloads().index_bytes())
    };
    let (position, size) = (applied.position, state.len() as u64);
    // A payload that is freed meanwhile is never saved. The replay frees it again.
    owner.until(|core| core.store.is_saved_up_to(core.state.continued(position))).await;
    let checkpoint = Checkpoint { position, control_position: owner.control().position(), state };
    let saved = owner.control().save_checkpoint(owner.log, checkpoint).await;
    saved.inspect_err(
        |error| tracing::debug!(log = %owner.log, %error, "cannot save a checkpoint"),
    )?;
    owner.core.borrow().peak_index_bytes = index_bytes;
    Ok((applied.bytes, size))
}
