//! Continues to read a log after a saved position.

use sluice_cluster_control::Control;
use sluice_cluster_services::{Bounds, LogId, LogReader, ReadFrom, RecordNumber};
use sluice_storage::LogOffset;

/// Sluice deletes no record after a saved position, but a retention limit in Kafka can. This
/// reports such a loss, and continues with the records that remain.
pub(crate) fn resume(
    control: &Control,
    log: LogId,
    saved: LogOffset,
    bounds: Bounds,
) -> Box<dyn LogReader> {
    if RecordNumber::at(saved).next() >= bounds.first {
        return control.reader(log, ReadFrom::After(saved));
    }
    control.report_damage(log);
    control.reader(log, ReadFrom::Number(bounds.first))
}
