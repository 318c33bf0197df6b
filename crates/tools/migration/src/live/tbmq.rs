//! Reads the persistent sessions of TBMQ. Its API neither returns nor counts queued messages.

use serde::Deserialize;
use sluice_security::ClientType;

use super::rest::{PagedList, Paging, RestApi, escape, get};
use super::sessions::{LiveSession, LiveSubscription, Losses, VANISHED, add_sessions};
use crate::Import;

const SESSIONS: &str = "/api/client-session";
const QUEUED: &str = "queued messages stay in TBMQ, which can neither export nor count them; let \
    these offline clients connect to it before they move";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ListedSession {
    client_id: String,
    clean_start: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TbmqSession {
    client_id: String,
    client_type: ClientType,
    connection_state: String,
    clean_start: bool,
    /// In seconds. TBMQ has it as a signed number, so the longest intervals are negative.
    session_expiry_interval: i32,
    /// In milliseconds since the epoch, or -1 if the client is connected or the session never ends.
    session_end_ts: i64,
    disconnected_at: u64,
    subscriptions: Vec<TbmqSubscription>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TbmqSubscription {
    topic_filter: String,
    qos: TbmqQos,
    /// Only TBMQ 1 has the group here instead of in the filter. It reports no options.
    share_name: Option<String>,
    options: Option<TbmqOptions>,
    subscription_id: Option<u32>,
}

#[derive(Deserialize)]
enum TbmqQos {
    #[serde(rename = "AT_MOST_ONCE")]
    Zero,
    #[serde(rename = "AT_LEAST_ONCE")]
    One,
    #[serde(rename = "EXACTLY_ONCE")]
    Two,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct TbmqOptions {
    no_local: bool,
    retain_as_publish: bool,
    retain_handling: u8,
}

/// Adds the sessions that have not expired at `now_s`, in seconds since the Unix epoch.
pub(crate) fn read_sessions(
    api: &mut dyn RestApi,
    now_s: u64,
    import: &mut Import,
) -> Result<(), String> {
    let mut losses = Losses::default();
    let path = format!("{SESSIONS}?sortProperty=clientId&sortOrder=ASC");
    let list = PagedList { paging: Paging::Tbmq, path: &path, key: Some("clientId") };
    // The list does not show which sessions are persistent.
    let sessions = list.read(api, &mut import.stops, |api, listed: ListedSession| {
        let path = format!("{SESSIONS}?clientId={}", escape(&listed.client_id));
        let session: Option<TbmqSession> = get(api, &path)?;
        if session.is_none() && !listed.clean_start {
            losses.add(VANISHED, listed.client_id);
        }
        Ok(session.and_then(|session| session.translate(&mut losses)))
    })?;
    losses.report(&mut import.stops);
    match sessions {
        Some(sessions) => add_sessions(sessions, now_s, import),
        None => import.stops.push(format!(
            "sessions: not imported, because {SESSIONS} does not exist; all clients must \
             subscribe again"
        )),
    }
    import.notes.push("queued messages of sessions: TBMQ does not export them".into());
    Ok(())
}

impl TbmqSession {
    /// Returns `None` if the session ends with its connection.
    fn translate(self, losses: &mut Losses) -> Option<LiveSession> {
        let is_offline = self.connection_state != "CONNECTED";
        let expiry_s = match self.session_expiry_interval {
            0 if self.clean_start => return None,
            // TBMQ's `client-session-expiry.ttl` applies, which only shows in the session's end.
            0 => u64::try_from(self.session_end_ts).ok().and_then(|end_ms| {
                (end_ms.saturating_sub(self.disconnected_at) / 1000).try_into().ok()
            }),
            interval_s => interval_s.try_into().ok(),
        };
        if is_offline && !self.subscriptions.is_empty() {
            losses.add(QUEUED, &self.client_id);
        }
        if self.subscriptions.iter().any(|subscription| subscription.options.is_none()) {
            let cause = "this TBMQ release does not report subscription options such as No Local; \
                         these clients must subscribe again if they use any";
            losses.add(cause, &self.client_id);
        }
        Some(LiveSession {
            client_id: self.client_id,
            is_application: self.client_type == ClientType::Application,
            expiry_s,
            offline_since_s: Some(self.disconnected_at / 1000).filter(|s| is_offline && *s > 0),
            subscriptions: self
                .subscriptions
                .into_iter()
                .map(TbmqSubscription::translate)
                .collect(),
        })
    }
}

impl TbmqSubscription {
    fn translate(self) -> LiveSubscription {
        let options = self.options.unwrap_or_default();
        LiveSubscription {
            filter: match self.share_name.filter(|group| !group.is_empty()) {
                Some(group) => format!("$share/{group}/{}", self.topic_filter),
                None => self.topic_filter,
            },
            qos: self.qos as u8,
            no_local: options.no_local,
            retain_as_published: options.retain_as_publish,
            retain_handling: options.retain_handling,
            id: self.subscription_id,
        }
    }
}
