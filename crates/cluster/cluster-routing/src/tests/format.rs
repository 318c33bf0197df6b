//! Nodes of two releases share these records during an upgrade (STO-14).

use sluice_cluster_queues::Source;
use sluice_cluster_services::Topic;
use sluice_mqtt::{ClientId, PacketId};
use sluice_storage::{Incarnation, LogOffset};

use super::support::{batch, message};
use crate::notice::{Cause, Dropped, Item, Notice};
use crate::record::{Content, Entry, Messages};
use crate::{DispatcherState, Ruling, codec};

const SOURCE: Source =
    Source { log: Topic::Publish.partition(2), position: LogOffset::new(3), index: 4, part: 5 };

#[test]
fn records_keep_their_encoding() {
    let messages = || Messages::new(batch("p", 1, 0, &message("m")), vec![0]);
    let body = messages().batch.body().clone();
    let around = |before: &[u8], after: &[u8]| {
        [before, &[body.len() as u8], &body, &[1, 0, 0], after].concat()
    };
    for (content, bytes) in [
        (Content::Marker, vec![0]),
        (Content::Publish { messages: messages(), is_checked: true }, around(&[1], &[1])),
        (Content::Routed(SOURCE), vec![2, 1, 2, 3, 4, 5]),
        (
            Content::Forward { source: SOURCE, messages: messages() },
            around(&[3, 1, 2, 3, 4, 5], &[]),
        ),
        (Content::Replay { since: LogOffset::new(7), now_ms: 8, copies: vec![] }, vec![4, 7, 8, 0]),
        (Content::Rows(vec![(vec![7], Some(vec![8]))]), vec![5, 1, 1, 7, 1, 1, 8]),
        (Content::Expire { now_ms: 7, topics: vec![vec![8]] }, vec![6, 7, 1, 1, 8]),
    ] {
        let mut stored = [vec![1, 9, 0], bytes].concat();
        assert_eq!(Entry::new(LogOffset::new(9), content).encode().value, stored);
        assert!(Entry::decode(&stored).is_ok());
        stored[0] = 2;
        assert!(Entry::decode(&stored).is_err(), "the version is unknown");
    }
}

#[test]
fn notices_and_checkpoints_keep_their_encoding() {
    let dropped = Dropped {
        cause: Cause::WillNotRetained,
        publisher: "p".into(),
        topic: "t".into(),
        count: 7,
    };
    let output = Notice::Output { items: vec![(SOURCE, Item::Dropped(dropped))], milestone: None };
    assert_eq!(*output.encode(), [1, 0, 1, 1, 2, 3, 4, 5, 1, 4, 1, b'p', 1, b't', 7, 0]);
    assert_eq!(*Notice::Reached(7).encode(), [1, 1, 7]);
    assert_eq!(*Notice::Receipts(vec![(7, 8)]).encode(), [1, 2, 1, 7, 8]);
    let mut state = DispatcherState::default();
    state.open_exchange(&ClientId::new("p"), Incarnation::new(7), PacketId::MIN);
    assert_eq!(*state.encode(), [1, 1, 1, b'p', 7, 1, 1, 0, 0]);
}

#[test]
fn rulings_keep_their_encoding() {
    let will =
        Messages { skipped: vec![0], ..Messages::new(batch("p", 1, 0, &message("m")), vec![]) };
    let body = will.batch.body();
    let stored = [&[1, 1, 3, 4, 1, 9, body.len() as u8], &body[..], &[1, 0]].concat();
    let rulings = Vec::from_iter(Ruling::of(SOURCE, &will, Some(LogOffset::new(9))));
    assert_eq!(codec::encode(&rulings), stored);
    assert_eq!(Ruling::decode_all(&stored).unwrap()[0].skipped, [0]);
}
