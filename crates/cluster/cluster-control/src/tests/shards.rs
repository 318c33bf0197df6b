//! Applying the rows of different clients in parallel.

use std::assert_matches;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::thread::{self, ThreadId};

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_cluster_services::memory::Servers;
use sluice_storage::{
    AppendOutcome, Durability, LogOffset, Position, Row, Table, TableObserver, pending_append,
};

use super::node::Node;

const TABLES: [Table; 3] = [Table::Sessions, Table::Subscriptions, Table::Settings];
const RECORDS: usize = 3000;

#[derive(Default)]
struct Observer {
    needs_one_order: bool,
    /// The positions of each client's rows. A key ends with its client's number.
    rows: Mutex<BTreeMap<u8, Vec<LogOffset>>>,
    threads: Mutex<HashSet<ThreadId>>,
}

impl TableObserver for Observer {
    fn apply(&self, position: Position, row: &Row) {
        self.rows.lock().entry(*row.key.last().unwrap()).or_default().push(position.offset);
        self.threads.lock().insert(thread::current().id());
    }

    fn needs_one_order(&self) -> bool {
        self.needs_one_order
    }
}

fn record(number: usize) -> Vec<Row> {
    let (client, value) = ((number * number % 101) as u8, Some(number.to_string().into()));
    let row = |table, key: &[u8]| Row {
        table,
        key: Bytes::copy_from_slice(key),
        value: Option::clone(&value),
    };
    let session = |client| row(Table::Sessions, &[client]);
    let subscription = row(Table::Subscriptions, &[0, 1, client, (number % 3) as u8, client]);
    match number % 500 {
        0 => vec![row(Table::Settings, &[client])],
        250 => (0..10).map(session).collect(),
        other => [vec![session(client)], vec![session(client), subscription]][other % 2].clone(),
    }
}

fn contents(node: &Node) -> String {
    let rows = TABLES.map(|table| node.rows_after(table, None, usize::MAX));
    format!("{rows:?} {:?}", node.unsaved_changes())
}

#[tokio::test(start_paused = true)]
async fn one_thread_and_eight_give_equal_tables() {
    let (servers, mut nodes) = (Servers::new(1), Vec::new());
    for (name, threads, needs_one_order) in [("a", 8, false), ("b", 1, false), ("c", 8, true)] {
        let node = Node::start_with_threads(&servers, name, threads).await;
        let observer = Arc::new(Observer { needs_one_order, ..Observer::default() });
        TABLES.iter().for_each(|table| node.tables().observe(*table, Arc::clone(&observer) as _));
        nodes.push((node, observer));
    }
    let puts = Vec::from_iter((0..RECORDS).map(|number| {
        let (callback, pending) = pending_append();
        nodes[number / 1000].0.tables().put(record(number), Durability::Durable, callback, 0);
        pending
    }));
    for mut put in puts {
        assert_matches!(put.outcome().await, AppendOutcome::Stored(_));
    }
    let late = Node::start_with_threads(&servers, "d", 8).await;
    nodes[1].0.read_back().await.unwrap();
    let in_one_order = nodes[1].1.rows.lock().clone();
    for (node, observer) in &nodes {
        node.read_back().await.unwrap();
        assert!(contents(node) == contents(&late), "node {}", node.node());
        assert!(*observer.rows.lock() == in_one_order, "node {}", node.node());
        assert_eq!(observer.threads.lock().len() > 1, node.node() == "a");
    }
}

#[tokio::test(start_paused = true)]
async fn pages_of_rows_have_each_row_once() {
    let node = Node::start(&Servers::new(1), "a").await;
    let (callback, mut pending) = pending_append();
    node.tables().put((0..500).flat_map(record).collect(), Durability::Durable, callback, 0);
    pending.outcome().await;
    for table in TABLES {
        let (mut paged, mut loaded) = (Vec::<Bytes>::new(), Vec::new());
        while let page = node.rows_after(table, paged.last().cloned(), 7)
            && !page.is_empty()
        {
            paged.extend(page.into_iter().map(|saved| saved.row.key));
        }
        paged.sort();
        node.tables().load(table, &mut |_, key, _| loaded.push(key.to_vec())).unwrap();
        assert!(!loaded.is_empty() && paged == loaded);
    }
}
