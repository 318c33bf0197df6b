//! Checkpoints, trimming, and records that Kafka loses.

use sluice_cluster_services::memory::Servers;
use sluice_cluster_services::{LogId, NewRecord, Read, ReadFrom, RecordNumber, Topic, write};
use sluice_storage::LogOffset;

use super::node::{LAYOUT, Node, sleep_ms};
use crate::{Checkpoint, Downlink};

const LOG: LogId = Topic::Queue.partition(1);

async fn append(servers: &Servers) -> LogOffset {
    write(&*servers.connect().services().logs.writer(LOG), NewRecord::new("x")).await.unwrap();
    servers.records(LOG).pop().unwrap().position
}

/// Appends a record, and saves a checkpoint of 5000 bytes there.
async fn advance(servers: &Servers, node: &Node) -> Checkpoint {
    let position = append(servers).await;
    let state = (0..5000).map(|index| ((index + position.get()) % 251) as u8).collect();
    let checkpoint = Checkpoint { position, control_position: node.position(), state };
    node.save_checkpoint(LOG, checkpoint.clone()).await.unwrap();
    checkpoint
}

#[tokio::test(start_paused = true)]
async fn a_checkpoint_in_chunks_never_goes_backwards() {
    let servers = Servers::with_record_limit(1, 500);
    let (a, b) = Node::pair(&servers).await;
    let (old, new) = (advance(&servers, &a).await, advance(&servers, &a).await);
    b.save_checkpoint(LOG, old).await.unwrap();
    assert_eq!(b.load_checkpoint(LOG).await.unwrap(), new);
}

#[tokio::test(start_paused = true)]
async fn a_lost_checkpoint_is_replaced_by_an_earlier_one_whose_log_is_kept() {
    let (servers, chunks) = (Servers::new(1), LAYOUT.checkpoint_log(LOG).unwrap());
    let old = Node::start(&servers, "a").await;
    advance(&servers, &old).await;
    let settled = advance(&servers, &old).await;
    sleep_ms(135_000).await;
    let end = servers.end(chunks);
    advance(&servers, &old).await;
    sleep_ms(60_000).await;
    assert_eq!(servers.records(LOG)[0].position, settled.position);
    assert_eq!(servers.records(chunks).len(), 2);
    drop(old);
    servers.lose_tail(chunks, end);
    let nodes: [Node; 2] = Node::pair(&servers).await.into();
    for node in &nodes {
        assert_eq!(node.load_checkpoint(LOG).await.unwrap(), settled);
    }
    sleep_ms(1000).await;
    assert!(nodes.iter().all(|node| node.damage().is_some() && !node.peers().is_fenced()));
}

#[tokio::test(start_paused = true)]
async fn all_nodes_exit_once_if_one_has_read_lost_records() {
    let servers = Servers::new(1);
    let (a, b) = Node::pair(&servers).await;
    append(&servers).await;
    let mut reader = b.reader(LOG, ReadFrom::After(append(&servers).await));
    let lost = advance(&servers, &b).await;
    reader.next().await.unwrap();
    servers.lose_tail(LOG, RecordNumber::FIRST);
    reader.next().await.unwrap();
    for node in [a, b] {
        assert!(node.peers().fenced().await.contains("Kafka has lost"));
    }

    let (a, b) = Node::pair(&servers).await;
    a.save_checkpoint(LOG, lost.clone()).await.unwrap();
    append(&servers).await;
    // The new record has a lower number than the checkpoint's, but must not be trimmed.
    sleep_ms(300_000).await;
    let mut reader = b.reader(LOG, ReadFrom::After(lost.position));
    assert_eq!(reader.next().await.unwrap(), Read::Records(Vec::new()));
    assert_eq!(reader.next().await.unwrap(), Read::Records(servers.records(LOG)));
    sleep_ms(1000).await;
    assert!([a, b].iter().all(|node| node.damage().is_some() && !node.peers().is_fenced()));
}

#[tokio::test(start_paused = true)]
async fn a_lost_downlink_restarts_its_reader_and_is_no_loss_of_data() {
    for is_control_lost in [false, true] {
        let servers = Servers::new(1);
        let (a, b) = Node::pair(&servers).await;
        let (downlink, early) = (b.address().log(), servers.end(LogId::CONTROL));
        write(&*a.services().logs.writer(downlink), Downlink::filler(a.address())).await.unwrap();
        sleep_ms(3000).await;
        servers.lose_tail(downlink, RecordNumber::FIRST);
        if is_control_lost {
            servers.lose_tail(LogId::CONTROL, early);
        }
        let reason = b.peers().fenced().await;
        assert_eq!(b.peers().may_rejoin(), !is_control_lost, "{reason}");
        sleep_ms(1000).await;
        assert_eq!(a.peers().is_fenced(), is_control_lost);
        let restarted = Node::start(&servers, "b").await;
        assert_eq!(restarted.damage().is_some(), is_control_lost);
    }
}

#[tokio::test(start_paused = true)]
async fn the_witness_tells_a_lost_tail_from_an_election() {
    for is_lost in [false, true] {
        let servers = Servers::new(1);
        let old = Node::start(&servers, "a").await;
        let early = servers.end(LogId::CONTROL);
        sleep_ms(3250).await;
        drop(old);
        servers
            .lose_tail(LogId::CONTROL, if is_lost { early } else { servers.end(LogId::CONTROL) });
        let (a, b) = Node::pair(&servers).await;
        assert_eq!(b.damage().is_some(), is_lost);
        assert!(!a.peers().is_fenced() && !b.peers().is_fenced());
    }
}

#[tokio::test(start_paused = true)]
async fn the_next_worker_notices_lost_records_behind_the_checkpoint() {
    for (is_lost, later_records) in [(false, 2), (true, 0), (true, 2)] {
        let servers = Servers::new(1);
        let old = Node::start(&servers, "a").await;
        let from = ReadFrom::After(advance(&servers, &old).await.position);
        let seen = RecordNumber::at(append(&servers).await);
        old.reader(LOG, from).next().await.unwrap();
        sleep_ms(3000).await;
        drop(old);
        servers.lose_tail(LOG, if is_lost { seen } else { seen.next() });
        for _ in 0..later_records {
            append(&servers).await;
        }
        let new = Node::start(&servers, "a").await;
        let mut reader = new.reader(LOG, from);
        while reader.next_number() < servers.end(LOG) {
            reader.next().await.unwrap();
        }
        sleep_ms(1000).await;
        assert_eq!((new.damage().is_some(), new.peers().is_fenced()), (is_lost, false));
    }
}
