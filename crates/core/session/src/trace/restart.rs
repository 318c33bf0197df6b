//! Notices a device that starts over in the middle of a packet, as one behind a modem does after a
//! reset. The unfinished packet swallows the start of the new CONNECT, and the rest, with the
//! password, looks like further packets.

use sluice_mqtt::codec::{CONNECT_MARK_BYTES, connect_starts};

/// Where a misplaced CONNECT begins.
pub(super) enum Restart {
    InThisPacket,
    InEarlierPacket,
}

/// Must see all packets of a client, in their order.
#[derive(Default)]
pub(super) struct RestartFinder {
    /// The last bytes of the earlier packets.
    tail: [u8; CONNECT_MARK_BYTES - 1],
}

impl RestartFinder {
    pub(super) fn find(&mut self, packet: &[u8]) -> Option<Restart> {
        let (tail_len, overlap) = (self.tail.len(), packet.len().min(self.tail.len()));
        let seam = [&self.tail[..], &packet[..overlap]].concat();
        self.tail.rotate_left(overlap);
        self.tail[tail_len - overlap..].copy_from_slice(&packet[packet.len() - overlap..]);
        if connect_starts(&seam).any(|at| at < tail_len) {
            return Some(Restart::InEarlierPacket);
        }
        connect_starts(packet).any(|at| at > 0).then_some(Restart::InThisPacket)
    }
}
