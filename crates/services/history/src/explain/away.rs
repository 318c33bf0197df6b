//! Why a client had no connection, according to its timeline.

use sluice_events::history::{ClientEvent, ClientEventKind};
use sluice_mqtt::ReasonCode;

/// An event belongs to a row only if their times differ by less than this.
pub(super) const SAME_MOMENT_MS: u64 = 2000;
/// How long a busy node may take to record the end of a connection.
const LATE_EVENT_MS: u64 = 30_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Away {
    pub why: WhyAway,
    pub since_ms: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WhyAway {
    LoginRefused(Box<str>),
    /// The client has sent DISCONNECT.
    Left,
    ConnectionLost,
    KeepAlive,
    Kicked,
    TakenOver,
    Shutdown,
    /// Its node failed or was restarted, and did not end the connection.
    NodeFailed,
    /// It was connected when a backup was made, and that backup was restored.
    Restored,
    PacketTooLarge,
    /// Sluice has ended the connection for this other reason.
    Closed(Box<str>),
    Unknown,
}

impl Away {
    pub(super) const UNKNOWN: Self = Self { why: WhyAway::Unknown, since_ms: None };

    /// Why a client was away at this time, which the caller has established. `events` are its own,
    /// newest first.
    pub fn at(events: &[ClientEvent], time_ms: u64) -> Option<Self> {
        Self::refused(events, time_ms).or_else(|| Self::disconnected(events, time_ms))
    }

    /// `None` unless the last thing that the client did until then was a failed login.
    pub(super) fn refused(events: &[ClientEvent], time_ms: u64) -> Option<Self> {
        let is_refusal = |event: &ClientEvent| event.kind == ClientEventKind::Refused;
        let last = last_until(events, time_ms, |it| is_refusal(it) || is_connection_change(it));
        last.filter(|it| is_refusal(it)).and_then(Self::after)
    }

    /// Why the client's last connection before this time ended.
    pub(super) fn disconnected(events: &[ClientEvent], time_ms: u64) -> Option<Self> {
        last_until(events, time_ms, is_connection_change).and_then(Self::after).or_else(|| {
            // The events of a take-over, and the row, can come in any order.
            let near =
                time_ms.saturating_sub(SAME_MOMENT_MS)..time_ms.saturating_add(LATE_EVENT_MS);
            let ends = events.iter().filter(|it| it.kind == ClientEventKind::Disconnected);
            let ends = ends.filter(|it| near.contains(&it.time));
            Self::after(ends.min_by_key(|it| it.time.abs_diff(time_ms))?)
        })
    }

    /// `None` unless the event leaves the client without a connection.
    pub(super) fn after(event: &ClientEvent) -> Option<Self> {
        let reason = event.reason.as_deref()?;
        let why = match event.reason_code.and_then(ReasonCode::from_byte) {
            _ if event.kind == ClientEventKind::Refused => WhyAway::LoginRefused(reason.into()),
            _ if event.kind != ClientEventKind::Disconnected => return None,
            _ if event.is_client_disconnect() => WhyAway::Left,
            Some(ReasonCode::KeepAliveTimeout) => WhyAway::KeepAlive,
            Some(ReasonCode::AdministrativeAction) => WhyAway::Kicked,
            Some(ReasonCode::SessionTakenOver) => WhyAway::TakenOver,
            Some(ReasonCode::ServerShuttingDown) => WhyAway::Shutdown,
            Some(ReasonCode::PacketTooLarge) => WhyAway::PacketTooLarge,
            None if reason.starts_with("connection lost: node") => WhyAway::NodeFailed,
            None if reason == ClientEvent::RESTORED => WhyAway::Restored,
            None if reason.starts_with("connection closed") => WhyAway::ConnectionLost,
            Some(_) | None => WhyAway::Closed(reason.into()),
        };
        Some(Self { why, since_ms: Some(event.time) })
    }
}

fn is_connection_change(event: &ClientEvent) -> bool {
    matches!(event.kind, ClientEventKind::Connected | ClientEventKind::Disconnected)
}

/// The events of different nodes are not stored in the order of time.
fn last_until(
    events: &[ClientEvent],
    time_ms: u64,
    is_wanted: impl Fn(&ClientEvent) -> bool,
) -> Option<&ClientEvent> {
    events.iter().rev().filter(|it| it.time <= time_ms && is_wanted(it)).max_by_key(|it| it.time)
}
