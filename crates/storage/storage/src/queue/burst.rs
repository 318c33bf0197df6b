//! DEV-5: a DEVICE queue may exceed its limit while its reader keeps acknowledging messages.
//!
//! A *burst* begins when a queue that has a reader overflows. The extra messages count against a
//! budget in bytes, which queues share. The burst ends when the queue is within its limit again, or
//! when the reader stalls: the queue then drops what exceeds its limit.
//!
//! A queue never holds fewer messages than its limit allows, whatever other queues do.

use std::time::Duration;

/// How long a burst lasts without any acknowledgement. A burst can arrive faster than the first
/// acknowledgement, so until then a healthy reader looks like a stalled one.
pub const FIRST_ACK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a burst lasts after an acknowledgement or a restart. This leaves time to reconnect.
pub const ACK_TIMEOUT: Duration = Duration::from_mins(1);

/// The bytes that one of this many queues may use: all that the others leave, but at least an equal
/// share. A queue that claims its share thus takes it from larger ones.
pub fn allowance(budget: u64, used_by_others: u64, queues: usize) -> u64 {
    budget.saturating_sub(used_by_others).max(budget / queues as u64)
}
