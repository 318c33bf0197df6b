//! Applies the queue log. This loop waits only for Kafka.

use std::convert::Infallible;

use sluice_cluster_services::{Read, ReadFrom, Record, RecordNumber};
use sluice_storage::StorageError;
use sluice_telemetry::{DropReason, fail_point};

use super::notices;
use super::shared::{Core, Owner};
use crate::application::Forwarder;
use crate::effects::Output;
use crate::record::Content;

/// Other tasks get a turn after about this much of the log.
const BATCH_BYTES: usize = 256 << 10;

pub(super) async fn follow(
    owner: &Owner,
    forwarder: &Forwarder,
) -> Result<Infallible, StorageError> {
    let from = ReadFrom::After(owner.core.borrow().applied.position);
    let mut reader = owner.control().reader(owner.log, from);
    let replay_end = owner.logs().bounds(owner.log).await?.end;
    loop {
        if reader.next_number() >= replay_end && owner.core.borrow().is_replaying {
            owner.core.change(|core| end_replay(core, replay_end));
        }
        let Read::Records(records) = reader.next().await? else {
            return Err(StorageError::Unavailable(
                "a later checkpoint has replaced the log".into(),
            ));
        };
        let (mut rest, end) = (&records[..], reader.known_end());
        while !rest.is_empty() {
            owner.until(|core| !core.store.is_full()).await;
            owner.core.change_fairly(|core| {
                apply_batch(owner, core, &mut rest)?;
                let number = RecordNumber::at(core.applied.position);
                core.applied.lag_records = end.get().saturating_sub(number.next().get());
                core.links.set_applied(number);
                core.links.hold_back(forwarder.is_behind());
                core.links.flush();
                Ok::<_, StorageError>(())
            })?;
            tokio::task::yield_now().await;
        }
    }
}

/// The previous owner may have sent any part of the notices so far.
fn end_replay(core: &mut Core, end: RecordNumber) {
    core.is_replaying = false;
    core.store.end_replay();
    core.overflows.take_over(&core.state);
    if core.applied.records == 0 {
        // Not the checkpoint's position, which is beyond the end if Kafka has lost records.
        core.links.set_applied(RecordNumber::new(end.get() - 1));
    }
    core.links.find_ended(core.state.writers());
    core.state.writers().for_each(|(node, _)| core.links.mark_lost(node));
    notices::announce(core);
    core.links.flush();
}

/// Removes some records from the start of `records`, and applies them.
fn apply_batch(
    owner: &Owner,
    core: &mut Core,
    records: &mut &[Record],
) -> Result<(), StorageError> {
    let (mut output, mut bytes) = (Output::default(), 0);
    output.long_above = core.overflows.limit().filter(|_| !core.is_replaying);
    output.own_limits = core.overflows.own_limits().filter(|_| !core.is_replaying).cloned();
    while bytes < BATCH_BYTES
        && let Some(record) = records.split_off_first()
    {
        let (header, copies) = core.state.apply(record, &mut output)?;
        bytes += record.value.len();
        (core.applied.position, core.applied.written_ms) = (record.position, header.now_ms);
        core.applied.records += 1;
        if header.content == Content::Copies && !core.is_replaying {
            core.links.count_copies(header.writer, copies, record.value.len());
            fail_point::hit("queue.appended");
        }
    }
    core.applied.bytes += bytes as u64;
    core.state.end_batch(&mut output);
    output.long.into_iter().for_each(|queue| core.overflows.watch(queue, &core.state));

    // A notice can have payloads that the same batch has added and freed.
    core.store.add(output.added);
    if !core.is_replaying {
        output.notices.into_iter().for_each(|notice| notices::dispatch(core, notice));
    }
    output.freed.into_iter().for_each(|id| core.store.free(id));

    for (position, writer, drops) in output.drops {
        if writer == owner.control().address() && owner.is_first_count(position) {
            core.applied.drop_counts += 1;
            if drops.total(DropReason::StorageDamaged) > 0 {
                owner.control().report_damage(owner.payload_log());
            }
            let requests = &owner.node.requests;
            drops.count(requests.own_limits(), requests.settings().get().limits.messages);
        }
    }
    Ok(())
}
