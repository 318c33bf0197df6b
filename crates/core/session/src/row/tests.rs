//! Tests the encoding of session rows, and the rules by which they replace each other.

use std::sync::Arc;

use sluice_mqtt::{ClientId, ProtocolVersion, QoS, SubscriptionOptions, TopicFilter};
use sluice_routing::SubscriptionRow;
use sluice_storage::{Epoch, Incarnation, LogOffset, Position, Row};
use sluice_telemetry::clock;

use super::claim::Claim;
use super::format::{ClientDetails, NEVER, SessionCommand, SessionRow};
use super::route::{session_route, without_wills};
use super::subscriptions::resolve_subscription;
use super::updates::{command_row, end_row, resolve_session};
use super::will::{PendingWill, WillRow};

fn claim(clean_start: bool, node: &str, expiry_s: u32) -> Row {
    let version = ProtocolVersion::V5;
    let row = SessionRow::new(Incarnation::NONE, Epoch::NONE, node, version, expiry_s, None, None);
    let client = ClientDetails {
        connected_ms: 1,
        address: None,
        keep_alive_s: 60,
        application: false,
        username: Some("u".into()),
        provider: None,
    };
    let row = SessionRow { client: Some(Box::new(client)), ..row };
    Claim::new(row, clean_start).row(&ClientId::new("c"))
}

fn will(delay_s: u32) -> WillRow {
    WillRow {
        delay_s,
        topic: "w".into(),
        payload: vec![1],
        qos: 1,
        retain: false,
        expiry_s: None,
        properties: vec![],
        sender: Box::default(),
    }
}

fn at(offset: u64) -> Position {
    Position { partition: 0, offset: LogOffset::new(offset) }
}

fn resolved(before: Option<&Row>, position: u64, row: Row) -> Option<Row> {
    let before = before.and_then(|row| row.value.as_deref());
    resolve_session(at(position), before, row)
}

fn read(row: &Row) -> SessionRow {
    SessionRow::decode(row.value.as_ref().expect("not a tombstone")).expect("the row is valid")
}

/// SHR-5: earlier releases wrote claims that only move a session to another node. Such a claim
/// does not end the session, whatever its expiry interval.
#[test]
fn a_transfer_keeps_a_session_whose_expiry_has_changed_meanwhile() {
    let client_id = ClientId::new("c");
    let first = resolved(None, 10, claim(false, "a", 60)).expect("the claim is valid");
    let transfer = SessionRow { offline_since_ms: Some(6), ..read(&claim(false, "b", 0)) };
    for expiry_s in [0, 60, 90] {
        let offline = SessionRow { offline_since_ms: Some(5), expiry_s, ..read(&first) };
        let moved = resolved(Some(&offline.row(&client_id)), 20, transfer.row(&client_id));
        let moved = read(&moved.expect("the claim is valid"));
        assert_eq!((moved.incarnation.get(), &*moved.node, moved.expiry_s), (10, "b", expiry_s));
    }
}

/// SES-6, SES-8: a claim resumes the existing session. It creates a new one for a clean start,
/// or if the existing session ends with its connection.
#[test]
fn a_claim_resumes_the_existing_session() {
    let first = resolved(None, 10, claim(false, "a", 60)).expect("the claim is valid");
    assert_eq!((read(&first).incarnation.get(), read(&first).epoch.get()), (10, 10));
    let second = resolved(Some(&first), 20, claim(false, "b", 60)).expect("the claim is valid");
    assert_eq!((read(&second).incarnation.get(), read(&second).epoch.get()), (10, 20));
    let clean = resolved(Some(&second), 30, claim(true, "a", 0)).expect("the claim is valid");
    assert_eq!((read(&clean).incarnation.get(), read(&clean).epoch.get()), (30, 30));
    let next = resolved(Some(&clean), 40, claim(false, "a", 60)).expect("the claim is valid");
    assert_eq!(read(&next).incarnation.get(), 40, "the session ended with its connection");
}

/// SHR-5: the flag `LEFT_GROUP` stays set until the client starts a new session.
#[test]
fn a_session_remembers_that_it_has_left_a_group() {
    let first = resolved(None, 10, claim(false, "a", 60)).expect("the claim is valid");
    let left = read(&first).with_left_group(true).row(&ClientId::new("c"));
    assert_eq!(read(&left).version(), ProtocolVersion::V5);
    let has_left_after =
        |row| read(&resolved(Some(&left), 20, row).expect("the row is valid")).has_left_group();
    assert!(has_left_after(first), "an update without the flag does not clear it");
    assert!(has_left_after(claim(false, "b", 60)));
    assert!(!has_left_after(claim(true, "b", 60)));
}

/// SHR-5, INV-2: a starting node must replay messages into the queue of a session that has
/// disconnected with an expiry interval of 0. It must not create a queue for a session that had
/// none: messages that the client has already received would go back to their shared groups.
#[test]
fn a_disconnect_with_an_expiry_of_0_keeps_the_queue() {
    for expiry_s in [0, 60] {
        let mut row = resolved(None, 10, claim(false, "a", expiry_s)).expect("a valid claim");
        let ending = SessionRow::new(
            Incarnation::new(10),
            Epoch::new(10),
            "a",
            ProtocolVersion::V5,
            0,
            Some(5),
            None,
        );
        for position in [11, 12] {
            let update = ending.row(&ClientId::new("c"));
            row = resolved(Some(&row), position, update).expect("it has the newest epoch");
            assert_eq!(read(&row).has_queue(), expiry_s > 0);
            assert_eq!(read(&row).version(), ProtocolVersion::V5);
        }
    }
}

/// CLU-1, SES-5: only the node that owns a session ends it. The clock of another node may be
/// wrong, so a claim treats even a session that seems expired as existing: the same identity
/// resumes it, and another identity is refused.
#[test]
fn a_claim_treats_a_session_that_seems_expired_as_existing() {
    let first = resolved(None, 10, claim(false, "a", 60)).expect("the claim is valid");
    let mut offline = read(&first).owned_by(Some("me".into()));
    offline.offline_since_ms = Some(clock::wall_ms() - 3 * 24 * 3600 * 1000);
    let offline = offline.row(&ClientId::new("c"));
    let claim_by = |owner: &str| {
        let row = read(&claim(false, "b", 60)).owned_by(Some(owner.into()));
        resolved(Some(&offline), 20, row.row(&ClientId::new("c")))
    };
    assert_eq!(read(&claim_by("me").expect("the claim is valid")).incarnation.get(), 10);
    assert_eq!(claim_by("you"), None);
}

/// SEC-10: a claim by another identity has no effect while the session exists. Any client can
/// claim a session without an owner.
#[test]
fn a_claim_cannot_take_a_session_of_another_identity() {
    let claim_by = |owner: Option<&str>| {
        let row = claim(true, "a", 60);
        read(&row).owned_by(owner.map(Arc::from)).row(&ClientId::new("c"))
    };
    let free = resolved(None, 10, claim_by(None)).expect("the claim is valid");
    let claimed =
        resolved(Some(&free), 20, claim_by(Some("me"))).expect("the session has no owner");
    assert_eq!(resolved(Some(&claimed), 30, claim_by(Some("you"))), None);
    assert_eq!(resolved(Some(&claimed), 30, claim_by(None)), None);
    assert!(resolved(Some(&claimed), 30, claim_by(Some("me"))).is_some());
}

/// MQTT-3.14.4-3, INV-2: a claim does not displace a connection that the claiming node does not
/// know of. That connection may have received a DISCONNECT, or may be newer than the claim.
#[test]
fn a_claim_displaces_only_known_connections() {
    let expecting = |node: &str, epoch: Option<u64>| {
        let row = Claim(read(&claim(false, node, 60))).expecting(epoch.map(Epoch::new));
        row.row(&ClientId::new("c"))
    };
    let first = resolved(None, 10, expecting("a", None)).expect("there is no connection");
    assert_eq!(resolved(Some(&first), 20, expecting("b", None)), None);
    assert_eq!(resolved(Some(&first), 20, expecting("b", Some(9))), None);
    assert!(resolved(Some(&first), 20, expecting("b", Some(10))).is_some());
    let from_same_node = expecting("a", None);
    assert_eq!(resolved(Some(&first), 20, from_same_node), None);
    assert!(
        resolved(Some(&first), 20, claim(false, "b", 60)).is_some(),
        "the claim has no condition"
    );
    let mut offline = read(&first);
    offline.offline_since_ms = Some(5);
    let offline = offline.row(&ClientId::new("c"));
    assert_eq!(resolved(Some(&offline), 20, expecting("b", None)), None, "even if offline");
}

/// TKO-2, CLU-6: rows of an earlier connection have no effect after a newer claim.
#[test]
fn late_rows_of_an_earlier_connection_are_ignored() {
    let client = ClientId::new("c");
    let first = resolved(None, 10, claim(false, "a", 60)).expect("the claim is valid");
    let mut offline = read(&first);
    offline.offline_since_ms = Some(5);
    offline.node = "b".into();
    let offline = offline.row(&client);
    let updated =
        resolved(Some(&first), 15, offline.clone()).expect("it belongs to the newest claim");
    assert_eq!((&*read(&updated).node, read(&updated).offline_since_ms), ("a", Some(5)));
    assert_eq!(read(&updated).client, read(&first).client, "it is the same client");
    let second = resolved(Some(&updated), 20, claim(false, "b", 60)).expect("the claim is valid");
    assert_eq!(resolved(Some(&second), 21, offline), None);
    assert_eq!(resolved(Some(&second), 22, end_row(&client, Epoch::new(10))), None);
    let end = resolved(Some(&second), 23, end_row(&client, Epoch::new(20)))
        .expect("it belongs to the newest claim");
    assert_eq!(end.value, None);
    assert_eq!(resolved(None, 24, end_row(&client, Epoch::new(20))), None);
}

/// MQTT-3.14.4-3, SHR-5: the row of an UNSUBSCRIBE is in doubt, and reaches the log after the
/// row of the DISCONNECT. The client stays offline, and its Will stays cancelled.
#[test]
fn a_late_row_does_not_undo_a_disconnect() {
    let client = ClientId::new("c");
    let will = will(0);
    let first = resolved(None, 10, claim(false, "a", 60)).expect("the claim is valid");
    let late = SessionRow { will: Some(Box::new(will)), ..read(&first) }.with_left_group(true);
    let offline = SessionRow { offline_since_ms: Some(5), expiry_s: 90, ..read(&first) };
    let stored = resolved(Some(&first), 11, offline.row(&client)).expect("the epoch matches");
    let stored = resolved(Some(&stored), 12, late.row(&client)).expect("the epoch matches");
    assert_eq!(read(&stored), offline.with_left_group(true));
}

/// A command applies only to the newest claim, and is removed when the session's node writes
/// the row again.
#[test]
fn a_command_applies_to_one_connection() {
    let client = ClientId::new("c");
    let first = resolved(None, 10, claim(false, "a", 60)).expect("the claim is valid");
    let remove = |epoch| command_row(&client, Epoch::new(epoch), SessionCommand::Remove);
    assert_eq!(resolved(Some(&first), 11, remove(9)), None);
    assert_eq!(resolved(None, 11, remove(10)), None);
    let commanded = resolved(Some(&first), 11, remove(10)).expect("it belongs to the newest claim");
    let expected = SessionRow { command: Some(SessionCommand::Remove), ..read(&first) };
    assert_eq!(read(&commanded), expected);
    let done = resolved(Some(&commanded), 12, read(&first).row(&client))
        .expect("it belongs to the newest claim");
    assert_eq!(read(&done), read(&first));
}

#[derive(Clone, Copy)]
enum ClientState {
    Connected,
    LongOffline,
    InGracePeriod,
}

/// WIL-1: the claim's row keeps the Will of the displaced connection until that Will is stored
/// in the log.
#[test]
fn a_claim_keeps_the_will_of_the_displaced_connection() {
    use ClientState::{Connected, InGracePeriod, LongOffline};

    let version = ProtocolVersion::V5;
    let with_will = |delay_s, state: ClientState| {
        let will = will(delay_s);
        let will = Some(Box::new(will));
        let since_ms = match state {
            Connected => None,
            LongOffline => Some(1),
            InGracePeriod => Some(clock::wall_ms() + 60_000),
        };
        SessionRow::new(Incarnation::new(10), Epoch::new(10), "a", version, NEVER, since_ms, will)
            .with_grace_period(matches!(state, InGracePeriod))
            .row(&ClientId::new("c"))
    };
    let pending_wills = |before: Row, clean_start| {
        let new_row = resolved(Some(&before), 20, claim(clean_start, "b", NEVER));
        let wills = read(&new_row.expect("the claim is valid")).pending_wills;
        assert!(wills.iter().all(|will| (will.incarnation.get(), will.epoch.get()) == (10, 10)));
        wills.len()
    };
    assert_eq!(pending_wills(with_will(0, Connected), false), 1, "the client was connected");
    assert_eq!(
        pending_wills(with_will(9, Connected), false),
        0,
        "the client is back before the delay is over"
    );
    assert_eq!(pending_wills(with_will(9, Connected), true), 1, "the session ends");
    assert_eq!(pending_wills(with_will(9, LongOffline), false), 1, "the delay is over");
    assert_eq!(pending_wills(with_will(NEVER, LongOffline), false), 0);
    assert_eq!(pending_wills(with_will(NEVER, LongOffline), true), 1, "the session ends");
    assert_eq!(pending_wills(with_will(0, InGracePeriod), true), 0, "the grace period is not over");
}

#[test]
fn a_session_row_survives_encoding() {
    let will = WillRow {
        delay_s: 5,
        topic: "w".into(),
        payload: vec![0, 255],
        qos: 2,
        retain: true,
        expiry_s: Some(9),
        properties: vec![1, 1],
        sender: Box::default(),
    };
    let version = ProtocolVersion::V5;
    let will = Box::new(will);
    let pending_wills = vec![PendingWill {
        incarnation: Incarnation::new(1),
        epoch: Epoch::new(2),
        will: will.clone(),
    }];
    let row = SessionRow::new(
        Incarnation::new(3),
        Epoch::new(4),
        "n",
        version,
        NEVER,
        Some(8),
        Some(will),
    )
    .with_grace_period(true)
    .with_pending_wills(pending_wills);
    let stored = row.row(&ClientId::new("c")).value.expect("not a tombstone");
    assert_eq!(SessionRow::decode(&stored).expect("the row is valid"), row);
    assert_eq!(row.version(), version);
    // Rows of earlier builds end before the field `owner`.
    let earlier = SessionRow::decode(&stored[..stored.len() - 1]);
    assert_eq!(earlier.expect("the row is valid"), row);
    let owned = row.owned_by(Some("user:u".into()));
    let stored = owned.row(&ClientId::new("c")).value.expect("not a tombstone");
    assert_eq!(SessionRow::decode(&stored).expect("the row is valid"), owned);
}

/// A node of release 0.3.0 reads the limit, and ignores what follows it.
#[test]
fn the_sender_of_a_will_follows_everything_that_an_earlier_release_reads() {
    let (without_sender, _) = rows_with_will();
    for limit in [None, std::num::NonZeroU32::new(7)] {
        let will = Some(Box::new(WillRow { sender: [1, 2, 3].into(), ..will(0) }));
        let row = SessionRow { will, ..without_sender.clone() }.with_queue_limit(limit);
        assert_eq!(SessionRow::decode(&row.encode()).expect("the row is valid"), row);
        let earlier =
            without_sender.clone().with_queue_limit(limit.or(std::num::NonZeroU32::new(u32::MAX)));
        assert_eq!(row.encode(), [&earlier.encode()[..], &[1, 2, 3]].concat());
    }
}

/// The rows of a connection with epoch 10: while it has a Will, and once that is pending.
fn rows_with_will() -> (SessionRow, SessionRow) {
    let row = read(&resolved(None, 10, claim(false, "a", 60)).expect("the claim is valid"));
    let will = Box::new(will(0));
    let pending =
        PendingWill { incarnation: row.incarnation, epoch: row.epoch, will: will.clone() };
    let offline = SessionRow { offline_since_ms: Some(5), ..row.clone() };
    (SessionRow { will: Some(will), ..row }, offline.with_pending_wills(vec![pending]))
}

/// Applies `rows` after `first`, and returns how many Wills each makes due.
fn due_wills(first: &SessionRow, rows: &[&Row]) -> Vec<usize> {
    let client = ClientId::new("c");
    let mut current = first.row(&client);
    let apply = |(row, position): (&&Row, u64)| {
        let Some(row) = resolved(Some(&current), position, Row::clone(row)) else { return 0 };
        current = row;
        let value = current.value.as_ref().expect("not a tombstone");
        session_route(&client, value).expect("the row is valid").due_wills.len()
    };
    rows.iter().zip(11..).map(apply).collect()
}

/// WIL-1: rows are repeated after a failure, and can then reach the log in any order.
#[test]
fn only_one_row_makes_a_will_due() {
    let client = ClientId::new("c");
    let (connected, pending) = rows_with_will();
    let stamped = |row: SessionRow| row.stamped(None).row(&client);
    let due = stamped(pending.clone());
    let cancelled = stamped(pending.with_pending_wills(Vec::new()));
    let delayed = stamped(SessionRow { offline_since_ms: Some(5), ..connected.clone() });
    let command = command_row(&client, connected.epoch, SessionCommand::Disconnect);
    let claim = |denied| Claim(read(&claim(false, "b", 60))).stamped(denied).row(&client);
    let (claim, denying) = (claim(None), claim(Some(connected.epoch)));
    assert_eq!(due_wills(&connected, &[&delayed, &due, &due, &delayed, &claim]), [0, 1, 0, 0, 0]);
    assert_eq!(due_wills(&connected, &[&due, &command, &claim]), [1, 0, 0]);
    assert_eq!(due_wills(&connected, &[&claim, &due, &claim]), [1, 0, 0]);
    assert_eq!(due_wills(&connected, &[&cancelled, &due, &claim]), [0, 0, 0]);
    assert_eq!(due_wills(&connected, &[&denying, &due]), [0, 0]);
}

/// WIL-9: rows of earlier releases have no stamp.
#[test]
fn a_pending_will_of_an_earlier_release_becomes_due_unless_it_was_published() {
    let client = ClientId::new("c");
    let (connected, pending) = rows_with_will();
    let (earlier, due) = (pending.row(&client), pending.stamped(None).row(&client));
    let claim = Claim(read(&claim(false, "b", 60))).stamped(None).row(&client);
    assert_eq!(due_wills(&connected, &[&earlier, &due, &due]), [0, 1, 0]);
    assert_eq!(due_wills(&connected, &[&earlier, &claim, &claim]), [0, 1, 0]);
    let value = without_wills(earlier.value.as_ref().expect("not a tombstone"), |_| true).ok();
    assert_eq!(due_wills(&read(&Row { value, ..earlier }), &[&due, &claim]), [0, 0]);
}

#[test]
fn late_subscription_rows_do_not_affect_the_current_connection() {
    let (client, filter) = (ClientId::new("c"), TopicFilter::new("t").expect("a valid filter"));
    let first = resolved(None, 10, claim(false, "a", 60));
    let session = resolved(first.as_ref(), 20, claim(false, "b", 60)).and_then(|row| row.value);
    let deletion = |number| SubscriptionRow::deletion(&client, &filter, Incarnation::new(number));
    let addition = |number| {
        let options = SubscriptionOptions::v3(QoS::AtLeastOnce);
        let row = SubscriptionRow { options, incarnation: Incarnation::new(number), since: None };
        Row { value: Some(row.encode()), ..deletion(number) }
    };
    let replaces = |before: Row, row: Row| {
        resolve_subscription(session.as_deref(), before.value.as_deref(), row).is_some()
    };
    for row in [addition(10), deletion(10)] {
        assert!(!replaces(addition(10), SubscriptionRow::with_epoch(row.clone(), Epoch::new(10))));
        assert!(replaces(addition(10), SubscriptionRow::with_epoch(row, Epoch::new(20))));
    }
    assert!(!replaces(addition(10), addition(5)) && !replaces(addition(10), deletion(5)));
    assert!(replaces(addition(5), deletion(5)), "the subscription of an ended session");
}
