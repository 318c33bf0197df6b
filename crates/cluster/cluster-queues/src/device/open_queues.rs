//! The queues that connections of this node have open.

use std::collections::BTreeMap;

use ahash::AHashMap;
use sluice_mqtt::ClientId;
use sluice_storage::{
    BoxFuture, Epoch, Incarnation, LogOffset, MessageRef, Presence, StorageError,
};

use super::protocol::Listing;
use super::window::Window;
use crate::sessions::Sessions;

/// A window may use this much even if slow clients have used up the node's budget.
const MIN_WINDOW_BYTES: usize = 4 << 10;
const MAX_WINDOW_BYTES: usize = 8 << 20;

/// The answer to the read that accompanies `Open`.
pub(super) type FirstPage = BoxFuture<'static, Result<(Listing, Vec<MessageRef>), StorageError>>;

/// Identifies the connection that has opened a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Opener {
    pub incarnation: Incarnation,
    pub epoch: Epoch,
}

pub(super) struct OpenQueues {
    queues: AHashMap<ClientId, (Opener, Window)>,
    /// Queues that were never read. If their connection ends now, it may not close them.
    unread: BTreeMap<ClientId, Option<FirstPage>>,
    bytes: usize,
    max_bytes: usize,
}

impl OpenQueues {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self { queues: AHashMap::new(), unread: BTreeMap::new(), bytes: 0, max_bytes }
    }

    pub(super) fn opener(&self, client_id: &ClientId) -> Option<Opener> {
        self.queues.get(client_id).map(|(opener, _)| *opener)
    }

    /// The connection on whose behalf a call with this incarnation is made.
    pub(super) fn caller(&self, client_id: &ClientId, incarnation: Incarnation) -> Opener {
        let opener = self.opener(client_id).filter(|opener| opener.incarnation == incarnation);
        opener.unwrap_or(Opener { incarnation, epoch: Epoch::NONE })
    }

    pub(super) fn depth(&self, client_id: &ClientId) -> u64 {
        self.queues.get(client_id).map_or(0, |(_, window)| window.depth())
    }

    /// Has no effect if a later connection has the queue open.
    pub(super) fn open(&mut self, client_id: &ClientId, opener: Opener) {
        match self.opener(client_id) {
            Some(current) if opener.epoch < current.epoch => return,
            Some(current) => self.close(client_id, current),
            None => {}
        }
        self.queues.insert(client_id.clone(), (opener, Window::default()));
        self.unread.insert(client_id.clone(), None);
    }

    pub(super) fn set_first_page(&mut self, client_id: &ClientId, opener: Opener, page: FirstPage) {
        if self.opener(client_id) == Some(opener)
            && let Some(slot) = self.unread.get_mut(client_id)
        {
            *slot = Some(page);
        }
    }

    pub(super) fn mark_read(&mut self, client_id: &ClientId) -> Option<FirstPage> {
        self.unread.remove(client_id)?
    }

    pub(super) fn close(&mut self, client_id: &ClientId, opener: Opener) {
        if self.opener(client_id) == Some(opener)
            && let Some((_, window)) = self.queues.remove(client_id)
        {
            self.bytes -= window.bytes();
            self.unread.remove(client_id);
        }
    }

    pub(super) fn close_if_unread(&mut self, client_id: &ClientId, opener: Opener) -> bool {
        let is_unread =
            self.unread.contains_key(client_id) && self.opener(client_id) == Some(opener);
        if is_unread {
            self.close(client_id, opener);
        }
        is_unread
    }

    /// Calls `change` with the opener's window, and the size to which that may grow.
    pub(super) fn window<T>(
        &mut self,
        client_id: &ClientId,
        opener: Opener,
        change: impl FnOnce(&mut Window, usize) -> T,
    ) -> Option<T> {
        let (_, window) = self.queues.get_mut(client_id).filter(|(known, _)| *known == opener)?;
        let others = self.bytes - window.bytes();
        // Half of the rest, so that the first slow clients leave room for further ones.
        let room = self.max_bytes.saturating_sub(others) / 2;
        let result = change(window, room.clamp(MIN_WINDOW_BYTES, MAX_WINDOW_BYTES));
        self.bytes = others + window.bytes();
        Some(result)
    }

    pub(super) fn unread(&self) -> Vec<(ClientId, Opener)> {
        self.unread.keys().filter_map(|id| Some((id.clone(), self.opener(id)?))).collect()
    }
}

impl Opener {
    /// Whether the sessions table says that this connection, which is of this node, has ended.
    pub(super) fn has_ended(self, client_id: &ClientId, sessions: &Sessions) -> bool {
        let presence = sessions.presence(client_id.as_str(), self.incarnation, LogOffset::ZERO);
        presence.is_some_and(|presence| presence != Presence::Connected(self.epoch))
    }
}
