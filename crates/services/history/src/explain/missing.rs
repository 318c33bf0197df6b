//! Likely reasons why a message is not in the history, although no journal names it.

use std::sync::Arc;

use sluice_events::history::{ClientEvent, ClientEventKind, History as Timeline};
use sluice_mqtt::{ReasonCode, matches};
use sluice_storage::{History, HistoryError, PastMessage, Seek, Selector};
use sluice_telemetry::clock;

use super::away::Away;
use super::near_miss::NearMiss;
use super::search::{Wanted, after};
use crate::view::View;

/// Comparing a topic is slow, so only about this many of the newest messages are tried.
const COMPARED_MESSAGES: u64 = 100_000;
/// If the publisher is not known, only failures from the end of the period are of interest.
const RECENT_MS: u64 = 600_000;

/// The message whose topic comes closest to the wanted one.
pub(super) async fn similar(
    history: &dyn History,
    view: &View,
    wanted: &Wanted,
) -> Result<Option<(PastMessage, NearMiss)>, HistoryError> {
    let (question, visible) = (wanted.clone(), view.clone());
    let select: Selector = Arc::new(move |batch, message| {
        let Some((publisher, topic)) = visible.own_names(batch, message.topic) else {
            return false;
        };
        question.covers(publisher, batch.received_at_ms())
            && !matches(&question.topic, topic)
            && NearMiss::misspelling(&question.topic, topic).is_some()
    });
    let start = history.seek(Seek::Time(*wanted.period.start())).await?;
    let mut cursor = history.seek(after(*wanted.period.end())).await?;
    let (mut closest, mut scanned) = (None, 0);
    loop {
        let step = history.read_back(&cursor, Some(&start), &select).await?;
        let found = step.messages.into_iter().filter_map(|it| {
            let it = PastMessage { message: view.shown_message(&it.message), ..it };
            let miss = NearMiss::misspelling(&wanted.topic, it.message.view().topic)?;
            Some((it, miss))
        });
        closest = closest.into_iter().chain(found).min_by_key(|(_, miss)| *miss);
        scanned += step.scanned;
        if step.is_last || scanned >= COMPARED_MESSAGES {
            return Ok(closest);
        }
        cursor = step.next;
    }
}

/// The last client that Sluice turned away before it could read a topic. If a message was found,
/// only a later failure of its publisher counts.
pub(super) fn failed_publisher(
    timeline: &Timeline,
    view: &View,
    wanted: &Wanted,
    found: Option<&PastMessage>,
) -> Option<(Box<str>, Away)> {
    let named = wanted.publisher.as_deref().map(|own| view.client_id(own));
    let (publisher, since_ms) = match (found.map(|it| it.message.batch()), &named) {
        (Some(batch), _) => (Some(batch.publisher().client_id.as_str()), batch.received_at_ms()),
        (None, Some(publisher)) => (Some(publisher.as_str()), 0),
        (None, None) => {
            (None, clock::wall_ms().min(*wanted.period.end()).saturating_sub(RECENT_MS))
        }
    };
    let fits = |event: &ClientEvent| {
        event.time >= since_ms
            && wanted.period.contains(&event.time)
            && is_turned_away(event)
            && view.has_event(event)
            && publisher.is_none_or(|id| event.is_about(id))
    };
    let (_, event) = timeline.clients.find(None, 1, fits).pop()?;
    let away = Away::after(&event)?;
    Some((view.shown_client_id(&event.client_id).into(), away))
}

fn is_turned_away(event: &ClientEvent) -> bool {
    let is_bad_packet = matches!(
        event.reason_code.and_then(ReasonCode::from_byte),
        Some(
            ReasonCode::PacketTooLarge
                | ReasonCode::MalformedPacket
                | ReasonCode::ProtocolError
                | ReasonCode::TopicAliasInvalid
                | ReasonCode::ReceiveMaximumExceeded
        )
    );
    event.kind == ClientEventKind::Refused
        || (event.kind == ClientEventKind::Disconnected && is_bad_packet)
}
