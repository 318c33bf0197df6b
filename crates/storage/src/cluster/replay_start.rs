//! Determines the first sequence number to use when a node replays its recent writes to a queue
//! after a Redis failover. The entries must get the same sequence numbers as before, because packet
//! IDs are derived from them.

/// The sequence number of the first replayed entry. It is calculated by working back from the
/// newest write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplayStart {
    pub seq: u64,
    /// Set if this node's writes contained only entries that the queue already had. Another node
    /// may have stored more, so `seq` can be too high. Use such an estimate only if Redis has lost
    /// the whole queue.
    pub is_estimate: bool,
}

impl ReplayStart {
    /// `next_seq` is the next sequence number of the queue before the newest write.
    pub fn new(next_seq: u64) -> Self {
        Self { seq: next_seq, is_estimate: true }
    }

    /// Accounts for one write. Call this for every write, from the newest to the oldest. `next_seq`
    /// is the next sequence number of the queue before that write. `duplicates` is the number of
    /// entries in the write if the queue already had all of them, and otherwise 0.
    pub fn include(&mut self, next_seq: u64, duplicates: u64) {
        if duplicates == 0 {
            // Keep the lower number: newer writes may contain duplicates of entries that another
            // node had stored before this write, and those entries must be replayed with their old
            // numbers.
            *self = Self { seq: self.seq.min(next_seq), is_estimate: false };
        } else {
            // Redis did not report the sequence numbers of these duplicates. They precede both
            // `next_seq` and the entries of the next newer write, so count back from the lower one.
            self.seq = self.seq.min(next_seq).saturating_sub(duplicates).max(1);
        }
    }
}
