//! The Lua scripts. Each call is atomic, and accesses only one queue, one token bucket, or the
//! delivery state of one APPLICATION client.

use std::sync::OnceLock;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Script {
    Open,
    Append,
    Read,
    Ack,
    Received,
    Reserve,
    Remove,
    Restore,
    Summary,
    Export,
    Bucket,
    DeliveryState,
}

/// Builds a script from `core.lua` and the given parts. The files are concatenated: unless a part
/// returns, execution continues in the next part, which can use its local variables.
macro_rules! queue_script {
    ($($part:literal),+) => {
        concat!(include_str!("lua/core.lua"), $("\n", include_str!($part)),+)
    };
}

/// All scripts, in the order of [`Script`].
pub(super) const SCRIPTS: [(Script, &str); 12] = [
    (Script::Open, queue_script!("lua/list.lua", "lua/open.lua")),
    (
        Script::Append,
        queue_script!("lua/append.lua", "lua/list.lua", "lua/expire.lua", "lua/append_trim.lua"),
    ),
    (Script::Read, queue_script!("lua/read.lua", "lua/list.lua", "lua/read_spilled.lua")),
    (
        Script::Ack,
        queue_script!("lua/ack.lua", "lua/list.lua", "lua/spill.lua", "lua/ack_scattered.lua"),
    ),
    (Script::Received, queue_script!("lua/list.lua", "lua/received.lua")),
    (Script::Reserve, queue_script!("lua/list.lua", "lua/reserve.lua")),
    (Script::Remove, queue_script!("lua/remove.lua")),
    (Script::Restore, queue_script!("lua/spill.lua", "lua/restore.lua")),
    (Script::Summary, queue_script!("lua/list.lua", "lua/summary.lua")),
    (Script::Export, queue_script!("lua/list.lua", "lua/export.lua")),
    (Script::Bucket, include_str!("lua/bucket.lua")),
    (Script::DeliveryState, include_str!("lua/delivery_state.lua")),
];

impl Script {
    /// The hash by which EVALSHA calls the script.
    pub(super) fn sha(self) -> &'static str {
        static HASHES: OnceLock<Vec<String>> = OnceLock::new();
        let hash = |(_, text): &(Script, &str)| redis::Script::new(text).get_hash().to_owned();
        let hashes = HASHES.get_or_init(|| SCRIPTS.iter().map(hash).collect());
        &hashes[self as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_are_in_the_order_of_the_enum() {
        for (index, (script, _)) in SCRIPTS.iter().enumerate() {
            assert_eq!(*script as usize, index);
        }
        assert_ne!(Script::Open.sha(), Script::Ack.sha());
    }
}
