//! Keeps a large message in a node's memory once, although its owner sends it for each client that
//! reads it. Otherwise, one firmware image for a fleet of slow devices would fill the node.

use std::collections::VecDeque;
use std::sync::Arc;

use sluice_storage::MessageRef;

const MIN_BYTES: usize = 64 << 10;
const MAX_MESSAGES: usize = 64;

/// The large messages that have arrived last, while clients hold them.
#[derive(Default)]
pub(crate) struct LargeMessages(VecDeque<MessageRef>);

impl LargeMessages {
    /// Returns an equal message that is already in memory, or else `message`, which must be alone
    /// in its batch.
    pub(crate) fn share(&mut self, message: MessageRef) -> MessageRef {
        let body = message.batch().body();
        if body.len() < MIN_BYTES {
            return message;
        }
        let known = self.0.iter().position(|known| known.batch().body() == body);
        let message = known.and_then(|index| self.0.remove(index)).unwrap_or(message);
        self.0.push_front(message.clone());
        self.0.truncate(MAX_MESSAGES);
        message
    }

    pub(crate) fn forget_unused(&mut self) {
        // An outbox holds only the bytes.
        self.0.retain(|it| Arc::strong_count(it.batch()) > 1 || !it.batch().body().is_unique());
    }
}
