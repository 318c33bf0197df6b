//! Queues whose index needs the memory of several nodes.

use sluice_cluster_services::Layout;
use sluice_storage_testing::contract::device_queue;

use super::harness::{Cluster, Node, pass};

const PARTITIONS: u32 = 6;
/// One node has the memory for this many messages.
const PER_NODE: u64 = 100;
/// With this many in each partition, three nodes are nearly full.
const STORED: u64 = 45;

/// A cluster with one client in each partition.
struct Fleet {
    cluster: Cluster,
    nodes: Vec<Node>,
    clients: Vec<String>,
}

impl Fleet {
    async fn new(nodes: usize, per_node: u64, stored: u64) -> Self {
        let layout = Layout { publish: 1, queue: PARTITIONS };
        let client_in = |partition| {
            let mut names = (0..1000).map(|number| format!("c{number}"));
            names.find(|name| layout.queue_log(&device_queue(name)).partition == partition).unwrap()
        };
        let clients = (0..PARTITIONS).map(client_in).collect();
        let mut fleet = Self { cluster: Cluster::new(1), nodes: Vec::new(), clients };
        fleet.cluster.partitions = PARTITIONS;
        fleet.start(nodes, per_node).await;
        fleet.publish([stored; 6]).await;
        fleet
    }

    /// Starts more nodes, slowly.
    async fn start(&mut self, nodes: usize, per_node: u64) {
        self.cluster.settings.index_bytes = per_node * 144;
        let clients: Vec<_> = self.clients.iter().map(String::as_str).collect();
        for _ in 0..nodes {
            self.nodes.push(self.cluster.owner(&clients).await);
            pass(30).await;
        }
    }

    async fn publish(&mut self, counts: [u64; 6]) {
        for (client, count) in self.clients.iter().zip(counts) {
            for _ in 0..count {
                self.cluster.publish(&self.nodes[0], &[client], "x").await;
            }
        }
        pass(60).await;
    }

    /// Of the queues that are served.
    async fn depths(&self) -> Vec<u64> {
        let mut depths = Vec::new();
        for client in &self.clients {
            depths.extend(self.nodes[0].depth(client).await);
        }
        depths
    }

    /// Publishes to the first client until its queue is closed, and returns how often.
    async fn fill_first(&mut self) -> u64 {
        self.cluster.fill(&self.nodes[0], &[self.clients[0].as_str()]).await
    }

    /// All nodes must agree.
    fn closed(&self) -> Vec<bool> {
        let on = |node: &Node| Vec::from_iter(self.clients.iter().map(|it| node.is_closed(it)));
        assert!(self.nodes.iter().all(|node| on(node) == on(&self.nodes[0])));
        on(&self.nodes[0])
    }

    fn waiting(&self) -> usize {
        let queues = &self.nodes[0].queues;
        (0..PARTITIONS).filter(|partition| queues.is_waiting_for_memory(*partition)).count()
    }
}

/// INV-2. In the second case, three small nodes replace a large one.
#[tokio::test(start_paused = true)]
async fn the_first_node_of_a_cold_start_serves_what_fits_and_drops_nothing() {
    for (nodes, per_node) in [(3, PER_NODE), (1, 3 * PER_NODE)] {
        let mut fleet = Fleet::new(nodes, per_node, STORED).await;
        fleet.nodes.clear();
        fleet.start(1, PER_NODE).await;
        pass(700).await;
        assert_eq!((fleet.depths().await, fleet.waiting()), (vec![STORED; 4], 2));
        assert_eq!(fleet.nodes[0].control.damage(), None, "a lack of memory is no damage");
        fleet.start(2, PER_NODE).await;
        assert_eq!((fleet.depths().await, fleet.waiting()), (vec![STORED; 6], 0));
        assert_eq!(fleet.nodes[0].control.damage(), None);
    }
}

#[tokio::test(start_paused = true)]
async fn an_import_can_store_what_only_several_nodes_can_hold() {
    let mut fleet = Fleet::new(0, PER_NODE, 0).await;
    for (is_command, nodes, added) in [(true, 1, STORED), (true, 1, 0), (false, 3, 0)] {
        fleet.nodes.clear();
        fleet.cluster.settings.is_command = is_command;
        fleet.start(nodes, PER_NODE).await;
        fleet.publish([added; 6]).await;
        assert_eq!(fleet.depths().await, [STORED; 6]);
    }
}

/// INV-2
#[tokio::test(start_paused = true)]
async fn the_survivors_of_a_failure_hold_as_much_as_the_whole_cluster() {
    let mut fleet = Fleet::new(3, PER_NODE, STORED).await;
    fleet.nodes.pop();
    pass(700).await;
    fleet.publish([4; 6]).await;
    assert_eq!(fleet.depths().await, [STORED + 4; 6]);
}

/// INV-4
#[tokio::test(start_paused = true)]
async fn a_flood_leaves_room_for_half_of_the_nodes_to_fail() {
    let mut fleet = Fleet::new(2, PER_NODE, 20).await;
    let accepted = fleet.fill_first().await;
    pass(30).await;
    let before = fleet.depths().await;
    assert!((20..=40).contains(&accepted), "{accepted}");
    assert_eq!(before, [20 + accepted, 20, 20, 20, 20, 20]);
    assert_eq!(fleet.closed(), [true, false, false, false, false, false]);
    fleet.nodes.pop();
    pass(30).await;
    assert_eq!(fleet.depths().await, before);
}

/// The new messages would fit into the whole cluster, but not into its last node.
#[tokio::test(start_paused = true)]
async fn the_last_node_does_not_run_out_of_memory() {
    let mut fleet = Fleet::new(6, PER_NODE, 30).await;
    fleet.nodes.truncate(1);
    pass(30).await;
    let accepted = fleet.fill_first().await;
    pass(30).await;
    assert!((30..=45).contains(&accepted), "{accepted}");
    assert_eq!(fleet.depths().await, [30 + accepted, 30, 30, 30, 30, 30]);
    assert_eq!(fleet.closed(), [true, false, false, false, false, false]);
}

#[tokio::test(start_paused = true)]
async fn a_cluster_that_has_shrunk_for_good_gets_a_lower_limit() {
    for (away_s, is_closed) in [(30, false), (700, true)] {
        let mut fleet = Fleet::new(3, PER_NODE, 5).await;
        fleet.nodes.truncate(1);
        pass(away_s).await;
        fleet.publish([75, 0, 0, 0, 0, 0]).await;
        assert_eq!((fleet.depths().await[0], fleet.closed()[0]), (80, is_closed));
    }
}
