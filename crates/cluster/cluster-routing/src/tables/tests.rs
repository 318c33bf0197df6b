//! Compares the history with plain copies of the tables.

use std::collections::BTreeMap;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use sluice_cluster_services::Layout;
use sluice_mqtt::{ClientId, QoS, SubscriptionOptions, TopicFilter};
use sluice_routing::{SessionRoute, SubscriptionRow};
use sluice_storage::{Epoch, Incarnation, LogOffset, MessageKind, MessageView};

use super::history::History;

const LAYOUT: Layout = Layout { publish: 2, queue: 3 };
const CLIENTS: [&str; 4] = ["a", "b", "c", "d"];
const FILTERS: [&str; 6] = ["t/1", "t/+", "#", "u", "$share/g/t/#", "$share/h/t/1"];
const MESSAGE: MessageView<'static> = MessageView {
    kind: MessageKind::Publish,
    qos: QoS::ExactlyOnce,
    retain: false,
    packet_id: None,
    expiry_s: None,
    topic: "t/1",
    properties: &[],
    payload: &[],
};

/// A client, and a filter unless the row is that of the session.
type Key = (&'static str, Option<&'static str>);
/// An incarnation, and a number from which the other fields are derived.
type Value = (u64, u8);

fn rows() -> impl Strategy<Value = Vec<(Key, Option<Value>)>> {
    let filter = prop::option::weighted(0.7, prop::sample::select(&FILTERS[..]));
    let key = (prop::sample::select(&CLIENTS[..]), filter);
    prop::collection::vec((key, prop::option::weighted(0.75, (1..3u64, 0..3u8))), 60)
}

fn at(position: usize) -> LogOffset {
    LogOffset::new(position as u64)
}

fn apply(history: &mut History, position: usize, (client, filter): Key, value: Option<Value>) {
    let client = ClientId::new(client);
    let Some(filter) = filter else {
        let route = value.map(|(incarnation, number)| SessionRoute {
            incarnation: Incarnation::new(incarnation),
            epoch: Epoch::new(number.into()),
            node: number.to_string(),
            is_connected: number > 0,
            has_queue: true,
            is_application: false,
            due_wills: Vec::new(),
        });
        return history.set_session(at(position), client, route.as_ref());
    };
    let row = value.map(|(incarnation, number)| SubscriptionRow {
        options: SubscriptionOptions {
            subscription_id: Some(number.into()).filter(|id| *id > 0),
            ..SubscriptionOptions::v3(QoS::from_bits(number).unwrap())
        },
        incarnation: Incarnation::new(incarnation),
        since: None,
    });
    history.set_subscription(at(position), client, TopicFilter::new(filter).unwrap(), row);
}

fn tables_after(rows: &[(Key, Option<Value>)]) -> BTreeMap<Key, Value> {
    let newest: BTreeMap<_, _> = rows.iter().copied().collect();
    newest.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
}

/// A node that loads the tables as of `start`, and then applies the remaining rows.
fn started_at(start: usize, rows: &[(Key, Option<Value>)]) -> History {
    let mut history = History::new(LAYOUT);
    for (key, value) in tables_after(&rows[..start]) {
        apply(&mut history, 0, key, Some(value));
    }
    for (index, (key, value)) in rows.iter().enumerate().skip(start) {
        apply(&mut history, index + 1, *key, *value);
    }
    history
}

/// The QoS for each client, and 0 for each group.
fn expected(tables: &BTreeMap<Key, Value>) -> BTreeMap<&str, u8> {
    let mut recipients = BTreeMap::new();
    for (&(client, filter), &(incarnation, qos)) in tables {
        let is_current =
            tables.get(&(client, None)).is_some_and(|session| session.0 == incarnation);
        if let Some(filter) = filter.filter(|filter| is_current && *filter != "u") {
            let (name, qos) = if filter.starts_with('$') { (filter, 0) } else { (client, qos) };
            let highest = recipients.entry(name).or_default();
            *highest = qos.max(*highest);
        }
    }
    recipients
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn nodes_that_start_anywhere_produce_identical_copies(rows in rows(), start in 0..60usize) {
        let (mut early, late) = (started_at(0, &rows), started_at(start, &rows));
        let publisher = ClientId::new("p");
        for position in start..=rows.len() {
            early.raise_floor(at(position - position % 7));
            let [early, late] = [&early, &late].map(|history| history.at(at(position)).unwrap());
            let (sessions, groups) = (early.sessions(&publisher, &MESSAGE, |_| false).0, early.groups("t/1"));
            assert_eq!(sessions, late.sessions(&publisher, &MESSAGE, |_| false).0);
            assert_eq!(groups, late.groups("t/1"));

            let sessions = sessions.iter().map(|to| (to.client.as_str(), to.delivery.qos.bits()));
            let mut all: Vec<_> = sessions.chain(groups.iter().map(|g| (g.as_str(), 0))).collect();
            all.sort_unstable();
            assert_eq!(all, Vec::from_iter(expected(&tables_after(&rows[..position]))));
        }
    }

    /// INV-5.
    #[test]
    fn deleted_rows_need_no_memory_once_the_floor_has_passed(rows in rows()) {
        let mut history = started_at(0, &rows);
        rows.iter().for_each(|(key, _)| apply(&mut history, 100, *key, None));
        history.raise_floor(at(100));
        assert_eq!(history.entries(), 0);
        assert!(history.at(at(99)).is_none());
    }
}
