//! Follows the largest queues of a partition, so that it needs no search until one of them shrinks.

use crate::effects::Size;

/// The queues with the most messages and with the most bytes.
#[derive(Debug, Default)]
pub(super) struct Largest {
    pub(super) size: Size,
    longest: String,
    heaviest: String,
}

impl Largest {
    /// Call this whenever a queue may have grown.
    pub(super) fn offer(&mut self, name: &str, size: Size) {
        if size.messages > self.size.messages {
            name.clone_into(&mut self.longest);
        }
        if size.bytes > self.size.bytes {
            name.clone_into(&mut self.heaviest);
        }
        self.size = self.size.max(size);
    }

    /// Whether both queues still have their sizes.
    pub(super) fn is_current(&self, size_of: impl Fn(&str) -> Size) -> bool {
        size_of(&self.longest).messages == self.size.messages
            && size_of(&self.heaviest).bytes == self.size.bytes
    }
}
