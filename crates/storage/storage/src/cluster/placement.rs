//! Rendezvous hashing. Each node's name is hashed together with the key, and the node with the
//! highest hash is responsible for the key. When a node fails, only its keys move, and they are
//! distributed evenly.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Hashes a client ID or group name to a key for [`rendezvous`].
pub fn hash_name(name: &str) -> u64 {
    xxh3_64(name.as_bytes())
}

/// The node that is responsible for a key. Returns `None` if there are no nodes.
pub fn rendezvous<'a>(key: u64, nodes: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    nodes.max_by_key(|node| (xxh3_64_with_seed(node.as_bytes(), key), *node))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys_per_node(nodes: &[&str]) -> Vec<usize> {
        let mut keys_per_node = vec![0; nodes.len()];
        for client in 0..3000 {
            let key = hash_name(&format!("client {client}"));
            let chosen = rendezvous(key, nodes.iter().copied()).expect("there are nodes");
            keys_per_node[nodes.iter().position(|node| *node == chosen).expect("one of them")] += 1;
        }
        keys_per_node
    }

    /// The keys of a lost node are distributed evenly, and no others move.
    #[test]
    fn only_keys_of_the_lost_node_move() {
        let (all_nodes, remaining) = (["a", "b", "c"], ["a", "c"]);
        for client in 0..3000 {
            let key = hash_name(&format!("client {client}"));
            let before = rendezvous(key, all_nodes.into_iter());
            let after = rendezvous(key, remaining.into_iter());
            assert!(before == Some("b") || before == after);
        }
        assert!(keys_per_node(&all_nodes).iter().all(|keys| (900..1100).contains(keys)));
        assert!(keys_per_node(&remaining).iter().all(|keys| (1400..1600).contains(keys)));
        assert_eq!(rendezvous(1, std::iter::empty()), None);
    }
}
