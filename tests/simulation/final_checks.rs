//! Checks that are possible only at the end of a run.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_cluster_control::describe_record;
use sluice_cluster_services::memory::Servers;
use sluice_cluster_services::{Layout, LogId, Topic};
use sluice_harness::support::{Connect, Level, Packet, wire};
use sluice_storage::Table;
use tokio::time::{sleep, timeout};

use crate::connection::open;
use crate::history::{
    FIRST_WILL_PUBLISHER, History, Key, Message, Outcome, SHARED_TOPICS, Session, matches,
};
use crate::host::Host;
use crate::rng::Rng;
use crate::run::Simulation;
use crate::subscriber::{SHARED, key_of};
use crate::will_client::ExpectedWill;

const NAME: &str = "end";
/// If the node crashes this soon after a Will becomes due, the Will may be lost.
const WILL_STORED_WITHIN_MS: u64 = 3000;

pub(crate) async fn check(sim: &Simulation, dropped: u64, rng: Rng) {
    check_received(sim);
    check_shared(sim);
    check_wills(sim);
    if !sim.scenario.faults.unreliable_clients {
        check_drop_counters(sim, dropped);
    }
    check_retained(sim, rng).await;
    if let Some(cluster) = sim.cluster.get() {
        check_idle_cluster(sim, cluster).await;
    }
}

/// When the clients are idle, the nodes of a cluster write nothing but heartbeats, markers,
/// checkpoints and bookmarks, and no messages remain queued. All nodes have the same tables, in
/// which no non-persistent session is left behind. No node reports a problem.
async fn check_idle_cluster(sim: &Simulation, servers: &Servers) {
    while !sim.hosts.iter().all(Host::is_running) {
        sleep(Duration::from_millis(100)).await;
    }
    sleep(Duration::from_secs(3)).await;
    let layout = sim.scenario.shape.layout;
    let mut problems = Vec::from_iter(leaked_payloads(sim, servers).await);
    problems.extend(records_while_idle(servers, layout, sim.hosts.len()).await);
    let mut tables = Vec::new();
    for cluster in sim.hosts.iter().filter_map(Host::cluster) {
        let control = cluster.control();
        problems.extend(control.problem().or(control.damage()));
        let backlogs = control.layout().worked_logs().map(|log| (log, control.progress(log)));
        let backlogs = backlogs.filter(|(_, progress)| progress.stored_bytes > 0);
        problems.extend(backlogs.map(|(log, progress)| format!("{log} has {progress:?}")));
        let clients = sim.non_persistent.lock();
        let left =
            clients.iter().filter(|id| control.row(Table::Sessions, id.as_bytes()).is_some());
        problems.extend(left.map(|id| format!("the session of {id} did not end")));
        let mut rows = Vec::new();
        for table in [Table::Sessions, Table::Subscriptions] {
            let mut visit = |at, key: &[u8], value: &[u8]| rows.push((at, [key, value].concat()));
            control.tables().load(table, &mut visit).expect("the table is in memory");
        }
        tables.push(rows);
    }
    tables.dedup();
    problems.extend((tables.len() > 1).then(|| "the nodes have different tables".to_owned()));
    if let Some(problem) = problems.first() {
        sim.trace.report_violation(NAME, problem);
    }
}

/// Watches the logs for five seconds, and describes the kinds of records that are too frequent.
async fn records_while_idle(servers: &Servers, layout: Layout, nodes: usize) -> Vec<String> {
    let counts = Arc::new(Mutex::new(BTreeMap::<(LogId, String), usize>::new()));
    servers.observe({
        let counts = Arc::clone(&counts);
        move |log, record| {
            let text = match log {
                LogId::CONTROL => describe_record(&record.value),
                _ => Some(String::new()),
            };
            if let Some(kind) = text.as_ref().and_then(|text| text.split([' ', '(']).next()) {
                *counts.lock().entry((log, kind.to_owned())).or_default() += 1;
            }
        }
    });
    sleep(Duration::from_secs(5)).await;
    let allowed = |(log, kind): &(LogId, String)| match (log.topic, kind.as_str()) {
        (Topic::Publish | Topic::Retained | Topic::Checkpoint, _) => 2,
        (_, "Checkpoint" | "Seen") => 2 * layout.worked_logs().count(),
        (_, "Saved" | "Settle") => 5,
        _ if *log == LogId::BOOKMARKS => 2 * nodes,
        // The last rows of the run may be saved only now.
        _ if *log == LogId::ROW_CHANGES => 2,
        _ => 0,
    };
    let counts = counts.lock();
    let busy = counts.iter().filter(|(kind, count)| **count > allowed(kind));
    busy.map(|((log, kind), count)| format!("{count} records in {log} while idle {kind}")).collect()
}

/// Waits until the owners have deleted all payloads from Kafka and Redis. An owner that fails can
/// leave garbage in Kafka, for which its successor looks only after ten minutes.
async fn leaked_payloads(sim: &Simulation, servers: &Servers) -> Option<String> {
    const WITNESS_BYTES: u64 = 20;
    let layout = sim.scenario.shape.layout;
    let mut left = (0, 0);
    for _ in 0..300 {
        layout.logs(Topic::Payload).for_each(|log| servers.compact(log));
        let records = layout.logs(Topic::Payload).flat_map(|log| servers.records(log));
        left = (records.filter(|record| !record.value.is_empty()).count(), servers.cache_bytes());
        if (left.0 == 0 || sim.may_fail()) && left.1 <= WITNESS_BYTES {
            return None;
        }
        sleep(Duration::from_secs(1)).await;
    }
    Some(format!("{} payloads remain in Kafka, and {} bytes in Redis", left.0, left.1))
}

/// INV-2: every acknowledged message has reached every persistent session that subscribes to it
/// with QoS 1 or 2, and no session has received a rejected message.
fn check_received(sim: &Simulation) {
    let history = sim.history.lock();
    for session in &history.sessions {
        for (key, message) in &history.messages {
            let count = session.counts.get(key).map_or(0, |count| count.total);
            let expected = !session.ended && session.persistent && expects(session, message);
            if expected && message.outcome == Outcome::Acknowledged && count == 0 {
                let text = format!("{} did not receive {key:?}: {message:?}", session.name);
                sim.trace.report_violation(NAME, text);
            }
            if message.outcome == Outcome::Refused && count > 0 {
                let text = format!("{} received {key:?}, which was rejected", session.name);
                sim.trace.report_violation(NAME, text);
            }
        }
    }
}

/// Whether the session must receive the message: it has a matching subscription that delivers the
/// message with QoS 1 or 2, and that existed from before the PUBLISH until its acknowledgement.
fn expects(session: &Session, message: &Message) -> bool {
    let is_earlier = |from: u64| message.attempts.first().is_some_and(|sent| from < *sent);
    let is_later = |until: u64| message.acknowledged.is_some_and(|time| time < until);
    session.subscriptions.iter().any(|subscription| {
        subscription.until.is_none_or(is_later)
            && subscription.qos.min(message.qos) > 0
            && is_earlier(subscription.from)
            && matches(&subscription.filter, &message.topic)
    })
}

/// INV-2, SHR-2, SHR-5: each message of the shared subscription has reached a member, and a QoS 2
/// message has reached only one if all members subscribe with QoS 2. Messages sent with QoS 2 can
/// be lost if the session of their member ends. Members without a persistent session can lose
/// messages when their buffers are full, so the check is skipped if the run has such members.
fn check_shared(sim: &Simulation) {
    if sim.scenario.non_persistent_members > 0 {
        return;
    }
    let history = sim.history.lock();
    let members: Vec<&Session> =
        history.sessions.iter().filter(|session| session.is_member()).collect();
    let session_ended = members.iter().any(|member| member.persistent && member.ended);
    let subscriptions = members.iter().flat_map(|member| &member.subscriptions);
    let all_use_qos_2 = subscriptions
        .filter(|subscription| subscription.filter == SHARED)
        .all(|subscription| subscription.qos == 2);
    for (key, message) in &history.messages {
        if message.qos == 0 || !matches(SHARED_TOPICS, &message.topic) {
            continue;
        }
        let counts = members.iter().filter_map(|member| member.counts.get(key));
        let copies: u32 = counts.map(|count| count.total).sum();
        let may_be_lost = session_ended && message.qos == 2;
        let lost = message.outcome == Outcome::Acknowledged && copies == 0 && !may_be_lost;
        let twice = all_use_qos_2 && message.qos == 2 && copies > 1;
        if lost || twice {
            let text = format!("{copies} copies of {key:?} were sent to members: {message:?}");
            sim.trace.report_violation(NAME, text);
        }
    }
}

/// WIL-1, WIL-9: each Will was published at most once, and exactly once if it was due.
fn check_wills(sim: &Simulation) {
    let history = sim.history.lock();
    let Some(collector) = history.sessions.iter().find(|session| session.name == "wills") else {
        return;
    };
    let outages = sim.outages.lock();
    // When a client moves to another node, that node waits only half a second for the old node to
    // process the DISCONNECT. If storage is slow, the takeover can come first and publish the Will.
    let takeover_may_come_first = sim.scenario.nodes > 1 && sim.scenario.faults.storage_errors;
    for (key, expected, at_ms) in sim.wills.lock().iter() {
        let near_outage =
            outages.iter().any(|out| (*at_ms..at_ms + WILL_STORED_WITHIN_MS).contains(out));
        let received_count = collector.counts.get(key).map_or(0, |count| count.total);
        let allowed = match expected {
            _ if near_outage => received_count <= 1,
            ExpectedWill::Published => received_count == 1,
            ExpectedWill::Cancelled if !takeover_may_come_first => received_count == 0,
            ExpectedWill::Cancelled | ExpectedWill::Either => received_count <= 1,
        };
        if !allowed {
            let text = format!(
                "Will {key:?}, {expected:?} at {at_ms} ms, was received {received_count} times"
            );
            sim.trace.report_violation(NAME, text);
        }
    }
}

/// INV-7: if all clients stay connected, the drop counters explain every copy that was not
/// received.
fn check_drop_counters(sim: &Simulation, dropped: u64) {
    let history = sim.history.lock();
    let (mut expected_copies, mut received_count) = (0, 0);
    for session in &history.sessions {
        let matching = |message: &&Message| {
            let filters = &session.subscriptions;
            filters.iter().any(|subscription| matches(&subscription.filter, &message.topic))
        };
        expected_copies += history.messages.values().filter(matching).count() as u64;
        received_count += session.counts.values().map(|count| u64::from(count.total)).sum::<u64>();
    }
    let is_for_group = |message: &&Message| matches(SHARED_TOPICS, &message.topic);
    expected_copies += history.messages.values().filter(is_for_group).count() as u64;
    let text =
        format!("{expected_copies} copies expected, {received_count} received, {dropped} dropped");
    sim.trace.note(NAME, &text);
    if expected_copies != received_count + dropped {
        sim.trace.report_violation(NAME, text);
    }
}

/// Checks that each topic retains its last acknowledged message, or a later one whose outcome is
/// unknown.
async fn check_retained(sim: &Simulation, mut rng: Rng) {
    let connect = Connect::new(Level::V5, "auditor");
    let (mut connection, _, _) = open(sim, NAME, &connect, &mut rng).await;
    connection.send(&wire::subscribe(Level::V5, 1, &[], &[(b"r/#", 1)]));
    let mut found: BTreeMap<String, Key> = BTreeMap::new();
    while let Ok(Ok(packet)) = timeout(Duration::from_secs(5), connection.recv(sim, NAME)).await {
        let Packet::Publish(publish) = packet else { continue };
        let Some(key) = key_of(&publish.payload) else { continue };
        if publish.qos > 0 {
            connection.send(&wire::ack(4, publish.id));
        }
        if found.insert(publish.topic(), key).is_some() || !publish.retain {
            sim.trace.report_violation(
                NAME,
                format_args!(
                    "{} was received twice, or not as a retained message",
                    publish.topic()
                ),
            );
        }
    }
    let history = sim.history.lock();
    for topic in ["r/0", "r/1", "r/2"] {
        let allowed = allowed_retained(&history, topic);
        let value = found.get(topic).copied();
        sim.trace.note(NAME, format_args!("{topic} retains {value:?}"));
        if !allowed.contains(&value) {
            let text = format!("{topic} retains {value:?}, expected one of {allowed:?}");
            sim.trace.report_violation(NAME, text);
        }
    }
}

/// The last acknowledged value, and later ones that may have been stored.
fn allowed_retained(history: &History, topic: &str) -> Vec<Option<Key>> {
    let mut allowed = Vec::new();
    let messages = history.messages.iter().rev();
    let retained =
        messages.filter(|(key, m)| key.0 < FIRST_WILL_PUBLISHER && m.retain && m.topic == topic);
    for (key, message) in retained {
        match message.outcome {
            Outcome::Acknowledged => {
                allowed.push(Some(*key));
                return allowed;
            }
            Outcome::Unknown | Outcome::Open => allowed.push(Some(*key)),
            Outcome::Refused => {}
        }
    }
    allowed.push(None);
    allowed
}
