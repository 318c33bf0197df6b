//! Incomplete journals, which real clients cannot provoke reliably.

use std::ops::RangeInclusive;
use std::sync::Arc;

use sluice_mqtt::{ClientId, QoS};
use sluice_routing::SessionRoute;
use sluice_storage::facts::{CopyEvent, CopyKey, Gap, Journal, JournalPage, QueueFate};
use sluice_storage::{
    BatchBuilder, Epoch, Incarnation, LogOffset, MessageKind, MessageRef, MessageView, Position,
    Publisher,
};
use sluice_telemetry::DropReason;

use super::answer::{Doubt, Outcome};
use super::fate::{Evidence, Subject};
use super::journals::Journals;
use super::tables::{Session, Version};

const SESSION: Incarnation = Incarnation::new(1);
const POSITION: Position = Position { partition: 0, offset: LogOffset::new(10) };
const NEXT: Position = Position { partition: 0, offset: LogOffset::new(11) };
const SLOW: DropReason = DropReason::ChannelNotWritable;

fn message(received_ms: u64) -> MessageRef {
    let publisher =
        Publisher { client_id: ClientId::new("p"), incarnation: SESSION, epoch: Epoch::NONE };
    let mut batch = BatchBuilder::new(Arc::new(publisher), received_ms);
    batch.push(&MessageView {
        kind: MessageKind::Publish,
        qos: QoS::AtLeastOnce,
        retain: false,
        packet_id: None,
        expiry_s: None,
        topic: "t",
        properties: &[],
        payload: b"x",
    });
    MessageRef::new(batch.finish(), 0)
}

fn key(received_ms: u64) -> CopyKey {
    CopyKey::of(message(received_ms).batch(), 0, false)
}

/// Three pages, of one second each. The first has the notes, and reaches the message.
fn pages(note: impl FnOnce(&Journal)) -> Vec<JournalPage> {
    let journal = Journal::default();
    journal.set_on(true);
    note(&journal);
    let page = |second: u64| {
        let stored = journal.turn_page("a", &[NEXT], false).unwrap().encode();
        assert!(stored.len() < 900_000);
        let (since_ms, time_ms) = (second * 1000, (second + 1) * 1000);
        JournalPage { since_ms, time_ms, ..JournalPage::decode(&stored).unwrap() }
    };
    (0..3).map(page).collect()
}

/// The outcomes for the client `c`: without a queue, and if it left a queue during the second page.
fn outcomes(received_ms: u64, pages: &[JournalPage]) -> [Outcome; 2] {
    outcomes_with(received_ms, pages, Some(0..=1500), None)
}

fn outcomes_with(
    received_ms: u64,
    pages: &[JournalPage],
    during: Option<RangeInclusive<u64>>,
    reconnected_ms: Option<u64>,
) -> [Outcome; 2] {
    let mut journals = Journals::default();
    journals.track_message(&message(received_ms), POSITION);
    journals.track("c", Some(SESSION));
    pages.iter().for_each(|page| journals.add(page));
    let records = journals.records(key(received_ms), POSITION, &[SESSION]);
    let route = SessionRoute {
        incarnation: SESSION,
        epoch: SESSION.first_epoch(),
        node: "a".into(),
        is_connected: true,
        has_queue: false,
        is_application: false,
        due_wills: Vec::new(),
    };
    let again =
        |time_ms| Version { position: NEXT, time_ms: Some(time_ms), value: Some(route.clone()) };
    let after = Vec::from_iter(reconnected_ms.map(again));
    let session = Session { before: Vec::new(), then: Ok(Some(route)), after };
    let copy = Subject { recipient: "c", session: &session, retain: Some(false), copies: 1 };
    let evidence = Evidence { records: &records, twins: 1, is_cluster: false, now_ms: 60_000 };
    let consumed = QueueFate::Consumed { during };
    [evidence.unqueued(copy, QoS::AtLeastOnce, SESSION), evidence.queued(copy, &consumed)]
}

fn both(outcome: Outcome) -> [Outcome; 2] {
    [outcome.clone(), outcome]
}

#[test]
fn a_missing_page_is_no_acknowledgement() {
    let mut pages = pages(|_| {});
    assert_eq!(outcomes(5, &pages), both(Outcome::Acknowledged));
    assert_eq!(outcomes(5, &pages[..1]), both(Gap::Lost.into()));
    pages.remove(1);
    assert_eq!(outcomes(5, &pages), both(Gap::Lost.into()));
}

#[test]
fn only_a_copy_without_a_queue_can_be_abandoned() {
    let pages = pages(|journal| journal.note("c", CopyEvent::Abandoned, key(5)));
    assert_eq!(outcomes(5, &pages), [Outcome::Unacknowledged, Outcome::Acknowledged]);
}

#[test]
fn a_drop_is_in_doubt_if_a_later_connection_may_have_taken_the_copy() {
    let mut pages = pages(|journal| journal.note("c", CopyEvent::Dropped(SLOW), key(5)));
    assert_eq!(outcomes_with(5, &pages, Some(1200..=1500), Some(1200))[1], Gap::Lost.into());
    assert_eq!(outcomes_with(5, &pages, None, Some(2200))[1], Outcome::Dropped(SLOW));
    pages.remove(1);
    assert_eq!(outcomes_with(5, &pages, None, None)[1], Outcome::Dropped(SLOW));
    assert_eq!(outcomes_with(5, &pages, None, Some(2200))[1], Gap::Lost.into());
}

#[test]
fn a_flood_of_drops_makes_only_its_own_messages_unknown() {
    let flood = |client| {
        pages(|it| (10..9000).for_each(|ms| it.note(client, CopyEvent::Dropped(SLOW), key(ms))))
    };
    let own = flood("c");
    assert_eq!(outcomes(5, &own), both(Outcome::Acknowledged));
    assert_eq!(outcomes(10, &own), both(Outcome::Dropped(SLOW)));
    assert_eq!(outcomes(8000, &own), both(Outcome::Unknown(Doubt::ManyDropped(SLOW))));
    assert_eq!(outcomes(8000, &flood("other")), both(Outcome::Acknowledged));
}

#[test]
fn a_page_without_room_for_more_clients_says_so() {
    let (event, key) = (CopyEvent::Dropped(SLOW), key(5));
    let pages = pages(|it| (0..50_000).for_each(|id| it.note(&id.to_string(), event, key)));
    assert_eq!(outcomes(5, &pages), both(Gap::Overflow.into()));
    assert_eq!(outcomes(6, &pages), both(Outcome::Acknowledged));
}

#[test]
fn a_disconnect_counts_by_how_far_the_dispatcher_had_come() {
    for (routed, routing, expected) in [
        (POSITION, POSITION, Outcome::Dropped(DropReason::SessionEnded)),
        (POSITION, NEXT, Outcome::Unknown(Doubt::Race)),
        (NEXT, NEXT, Outcome::Acknowledged),
    ] {
        let pages = pages(|journal| {
            journal.end_routing(routed.offset);
            journal.begin_routing(routing.offset);
            journal.note_attachment(SESSION, false);
        });
        assert_eq!(outcomes(5, &pages)[0], expected);
    }
}
