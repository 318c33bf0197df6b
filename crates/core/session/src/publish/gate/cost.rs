//! The work that messages cause. Its *cost* is counted in copies.

use sluice_routing::Recipients;

/// Writing this many bytes, to the log or to a recipient, costs as much as one copy.
const BYTES_PER_COPY: u64 = 2048;

/// The expected work for the messages of a batch.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Load {
    messages: u64,
    copies: u64,
    /// Matching such a message takes time too.
    without_copies: u64,
    /// What the log stores.
    bytes: u64,
    /// What the recipients get.
    copied_bytes: u64,
}

impl Load {
    #[inline]
    pub(crate) fn add(&mut self, recipients: Recipients, bytes: usize) {
        self.add_copies(recipients.count, bytes);
        self.bytes += recipients.name_bytes;
    }

    /// Adds a message that goes to no shared group.
    #[inline]
    pub(crate) fn add_copies(&mut self, recipients: u64, bytes: usize) {
        self.messages += 1;
        self.copies += recipients;
        self.without_copies += u64::from(recipients == 0);
        self.bytes += bytes as u64;
        self.copied_bytes += bytes as u64 * recipients;
    }

    #[inline]
    pub(super) fn cost(self) -> u64 {
        self.copies + self.without_copies + (self.bytes + self.copied_bytes) / BYTES_PER_COPY
    }

    pub(super) fn copies(self) -> u64 {
        self.copies
    }

    pub(super) fn bytes(self) -> u64 {
        self.bytes
    }

    /// The average number of copies of a message.
    pub(super) fn fan_out(self) -> u64 {
        self.copies / self.messages.max(1)
    }
}
