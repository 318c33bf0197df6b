//! A subscriber or group that keeps acknowledging may exceed the default queue limit (DEV-5).

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sluice_cluster_services::Layout;
use sluice_harness::operator::Operator;
use sluice_harness::support::{Broker, Client, Connect, Packet, SetOnDrop, prop, wire};

use super::setup::{
    await_spread, default_cluster, name, numbered, partitions, persistent, publish_all, start_nodes,
};

/// Acknowledges and notes messages until `stop` is set. Takes few until `hurry` is set.
fn consume(mut client: Client, seen: &Mutex<Vec<bool>>, hurry: &AtomicBool, stop: &AtomicBool) {
    let mut acks = Vec::new();
    while !stop.load(Ordering::Acquire) {
        let packet = client.recv_within(Duration::from_millis(10));
        if let Some(Packet::Publish(message)) = &packet {
            seen.lock()[message.payload()[..8].parse::<usize>().unwrap()] = true;
            acks.extend(wire::ack(4, message.id));
        }
        let is_slow = !hurry.load(Ordering::Acquire);
        // A write for each message would take the CPU time that the nodes need.
        if is_slow || packet.is_none() || acks.len() >= 200 {
            client.send(&std::mem::take(&mut acks));
        }
        if is_slow {
            thread::sleep(Duration::from_millis(100));
        }
    }
}

/// Waits for as long as messages arrive.
fn expect_all(nodes: &[Broker], seen: &Mutex<Vec<bool>>) {
    let missing = || seen.lock().iter().filter(|is_seen| !**is_seen).count();
    while let before @ 1.. = missing() {
        thread::sleep(Duration::from_millis(200));
        nodes[0].eventually("the missing messages arrive", |_| {
            nodes.iter().for_each(|node| assert_eq!(node.dropped("Queue limit exceeded"), 0));
            missing() < before
        });
    }
}

/// Replaces `*` with a number, so that the second node owns the queue of this name.
fn on_second_node(nodes: &[Broker], pattern: &str) -> String {
    let mut queues = partitions(&Operator::login(&nodes[0]));
    queues.retain(|partition| partition["log"] == "queue");
    let layout = Layout { publish: 1, queue: queues.len() as u32 };
    let owned = &queues.iter().find(|queue| queue["nodeId"] == name(1)).unwrap()["partition"];
    let mut names = (0..1000).map(|number| pattern.replace('*', &number.to_string()));
    names.find(|name| *owned == layout.queue_log_of_name(name).partition).unwrap()
}

/// A group with one member has twice the limit of 10,000 messages.
#[test]
fn slow_consumers_keep_a_burst_while_its_owner_changes() {
    const MESSAGES: usize = 22_000;
    let mut nodes = start_nodes(&default_cluster(), 0..2);
    await_spread(&nodes);
    let [subscriber, group] = ["s*", "$share/g*/t"].map(|name| on_second_node(&nodes, name));
    let (hurry, stop) = (&AtomicBool::new(false), &AtomicBool::new(false));
    let consumers = [(&*subscriber, "t"), ("member", &*group)];
    let seen = consumers.map(|_| Mutex::new(vec![false; MESSAGES]));
    thread::scope(|scope| {
        let _stop = SetOnDrop(stop);
        for ((id, filter), seen) in consumers.into_iter().zip(&seen) {
            let connect = Connect::v5(id).persistent().with(prop::receive_maximum(500));
            let mut client = Client::connect(&nodes[0], &connect);
            assert_eq!(client.subscribe(filter, 1), 1);
            scope.spawn(move || consume(client, seen, hurry, stop));
        }
        let mut publisher = Client::connect(&nodes[0], &Connect::v5("publisher"));
        for payloads in numbered(0..MESSAGES, 8).chunks(500) {
            publish_all(&mut publisher, "t", payloads);
        }
        await_spread(&nodes);
        assert_eq!(nodes[1].dropped("Queue limit exceeded"), 0);
        nodes.pop().unwrap().stop();
        hurry.store(true, Ordering::Release);
        seen.iter().for_each(|seen| expect_all(&nodes, seen));
    });
}

mod long {
    use super::*;

    const PUBLISHERS: usize = 10;
    /// Each publisher offers this many messages every 100 ms.
    const CHUNK: usize = 300;
    const EACH: usize = 80 * CHUNK;

    fn offer(node: &Broker, number: usize, started: Instant) {
        let mut client = Client::connect(node, &Connect::v5(format!("publisher{number}")));
        let payloads = numbered(number * EACH..(number + 1) * EACH, 64);
        for (step, chunk) in (0..).zip(payloads.chunks(CHUNK)) {
            thread::sleep(Duration::from_millis(100 * step).saturating_sub(started.elapsed()));
            publish_all(&mut client, "t", chunk);
        }
    }

    /// Offers 30,000 messages a second for 8 seconds. That needs a release build in `SLUICE_BIN`.
    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn a_group_of_four_loses_nothing_of_a_large_burst() {
        let cluster = default_cluster().optimised_if_built();
        let nodes = &start_nodes(&cluster, 0..3);
        await_spread(nodes);
        let (hurry, stop) = (&AtomicBool::new(true), &AtomicBool::new(false));
        let seen = &Mutex::new(vec![false; PUBLISHERS * EACH]);
        thread::scope(|scope| {
            let _stop = SetOnDrop(stop);
            for number in 0..4 {
                let mut member = persistent(&nodes[number % 3], &format!("member{number}"));
                assert_eq!(member.subscribe("$share/g/t", 1), 1);
                scope.spawn(move || consume(member, seen, hurry, stop));
            }
            let started = Instant::now();
            thread::scope(|scope| {
                for number in 0..PUBLISHERS {
                    scope.spawn(move || offer(&nodes[number % 3], number, started));
                }
            });
            let behind = seen.lock().iter().filter(|is_seen| !**is_seen).count();
            println!("acknowledged after {:.1?}, with {behind} undelivered", started.elapsed());
            expect_all(nodes, seen);
            println!("delivered after {:.1?}", started.elapsed());
        });
    }
}
