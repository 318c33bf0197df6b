//! Detects whether a full queue may have expired entries behind unexpired ones.
//!
//! If entries expire in the order of their arrival, the queue's limit drops expired entries first
//! anyway. Otherwise, a scan must find them. A scan reads the whole queue, so it is repeated only
//! after many new entries have arrived.

/// Expiry times may be out of order by this much without causing a scan. Small differences are
/// normal, because publishers are handled in parallel.
const TOLERANCE_MS: u64 = 1000;
/// A full queue is scanned again after it has received an eighth of its limit in new entries.
const SCAN_DIVISOR: u64 = 8;

#[derive(Clone, Copy, Debug)]
pub(super) struct ExpiryOrder {
    /// The latest expiry time of the entries added so far, even if they have left the queue.
    latest_ms: u64,
    /// No out-of-order entry expires before this time. An entry is out of order if it expires
    /// earlier than one ahead of it in the queue.
    earliest_out_of_order_ms: u64,
    /// The next scan may start when the queue reaches this sequence number.
    next_scan_seq: u64,
    /// The queue is full and may contain expired entries. The next checkpoint removes them.
    is_scan_due: bool,
}

impl ExpiryOrder {
    pub(super) fn new() -> Self {
        Self {
            latest_ms: 0,
            earliest_out_of_order_ms: u64::MAX,
            next_scan_seq: 0,
            is_scan_due: false,
        }
    }

    /// The state for a queue that was loaded from the database. Its expiry times are unknown until
    /// the first scan.
    pub(super) fn unknown() -> Self {
        Self { earliest_out_of_order_ms: 0, ..Self::new() }
    }

    /// Records the expiry time of the queue's next entry.
    pub(super) fn add(&mut self, expires_at_ms: Option<u64>) {
        let at_ms = expires_at_ms.unwrap_or(u64::MAX);
        if at_ms.saturating_add(TOLERANCE_MS) < self.latest_ms {
            self.earliest_out_of_order_ms = self.earliest_out_of_order_ms.min(at_ms);
        }
        self.latest_ms = self.latest_ms.max(at_ms);
    }

    /// Whether an expired entry may be behind a valid one.
    pub(super) fn may_hide_expired(&self, now_ms: u64) -> bool {
        self.earliest_out_of_order_ms <= now_ms
    }

    /// Called for a queue that is over its limit. Requests a scan, unless the last one is recent.
    pub(super) fn note_overflow(&mut self, next_seq: u64, limit: u64) {
        if next_seq >= self.next_scan_seq {
            self.next_scan_seq = next_seq + (limit / SCAN_DIVISOR).max(1);
            self.request_scan();
        }
    }

    pub(super) fn request_scan(&mut self) {
        self.is_scan_due = true;
    }

    pub(super) fn take_scan_due(&mut self) -> bool {
        std::mem::take(&mut self.is_scan_due)
    }

    /// Forces another scan, because the last one missed some entries.
    pub(super) fn invalidate(&mut self) {
        self.earliest_out_of_order_ms = 0;
    }

    /// Resets the expiry times at the start of a scan, which then adds the remaining entries
    /// again.
    pub(super) fn restart(&mut self) {
        (self.latest_ms, self.earliest_out_of_order_ms) = (0, u64::MAX);
    }
}
