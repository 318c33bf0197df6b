//! Reads the persistent sessions of EMQX 5 and later.
//!
//! Queued messages stay in EMQX. Its API returns them without their expiry and other properties, so
//! Sluice would deliver commands that have expired, and requests that nobody can answer.

use serde::Deserialize;
use serde_json::Value;
use sluice_rules::Kind;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::rest::{PagedList, Paging, RestApi, escape, get};
use super::sessions::{LiveSession, LiveSubscription, Losses, VANISHED, add_sessions};
use crate::{Import, ImportError};

/// `/clients_v2` has a cursor, but older releases lack it, and it skips durable sessions on the page
/// where they begin.
const CLIENTS: &str = "/api/v5/clients";

const QUEUED: &str = "queued messages stay in EMQX, which cannot export them whole; let these \
    clients receive them before they move";
const MOUNTED: &str = "these clients get other topics than before, unless their listener has \
    their mountpoint as its mount_point";
const REWRITTEN: &str = "EMQX lists subscriptions after their rewrite: until such a client \
    subscribes again, it receives only if its topic rules also allow the new topics; allow them";
const MISCOUNTED: &str = "EMQX counts subscriptions for these clients, but lists none; check that \
    all its nodes run, and repeat the import with --overwrite";

#[derive(Deserialize)]
struct EmqxClient {
    clientid: String,
    username: Option<String>,
    connected: bool,
    /// In seconds. For a persistent session of MQTT 3.x, it is `mqtt.session_expiry_interval`.
    expiry_interval: u64,
    disconnected_at: Option<String>,
    durable: Option<bool>,
    mountpoint: Option<String>,
    subscriptions_cnt: Option<u64>,
    mqueue_len: Option<u64>,
    inflight_cnt: Option<u64>,
}

#[derive(Deserialize)]
struct EmqxSubscription {
    topic: String,
    qos: u8,
    nl: Option<u8>,
    rap: Option<u8>,
    rh: Option<u8>,
    durable: Option<bool>,
    /// For a durable session, EMQX puts the Subscription Identifier here, if there is one.
    #[serde(default)]
    clientid: Value,
}

/// Adds the sessions that have not expired at `now_s`, in seconds since the Unix epoch.
pub fn read_emqx_sessions(
    api: &mut dyn RestApi,
    now_s: u64,
    import: &mut Import,
) -> Result<(), ImportError> {
    let (mut losses, mut stops) = (Losses::default(), Vec::new());
    let mounted = import.settings.iter().filter(|(key, _)| key.ends_with(".mount_point"));
    let mount_points: Vec<String> = mounted.map(|(_, prefix)| prefix.clone()).collect();
    let list = PagedList { paging: Paging::Emqx, path: CLIENTS, key: Some("clientid") };
    let sessions = list.read(api, &mut import.stops, |api, client| {
        read_session(api, client, &mount_points, &mut losses, &mut stops)
    });
    let sessions = sessions.map_err(ImportError::Api)?.ok_or_else(|| {
        ImportError::Api(format!(
            "{CLIENTS} does not exist; is this the dashboard of EMQX 5 or later?"
        ))
    })?;
    import.stops.extend(stops);
    losses.report(&mut import.stops);
    add_sessions(sessions, now_s, import);
    let rewrites = import.rules.iter().filter(|(kind, _)| matches!(kind, Kind::Rewrite));
    if rewrites.flat_map(|(_, rules)| rules).any(|rule| rule["action"] != "publish") {
        import.stops.push(REWRITTEN.into());
    }
    import.notes.push(
        "sessions: imported without queued messages and, unless they are durable, without \
         Subscription Identifiers; an MQTT 5 client that needs its identifiers must subscribe again"
            .into(),
    );
    Ok(())
}

fn read_session(
    api: &mut dyn RestApi,
    client: EmqxClient,
    mount_points: &[String],
    losses: &mut Losses,
    stops: &mut Vec<String>,
) -> Result<Option<LiveSession>, String> {
    let client_id = client.clientid;
    if client.expiry_interval == 0 {
        return Ok(None);
    }
    // Both brokers store subscriptions with the prefix.
    if let Some(prefix) = client.mountpoint.filter(|prefix| !prefix.is_empty()) {
        let username = client.username.unwrap_or_default();
        let filled =
            |it: &String| it.replace("${clientid}", &client_id).replace("${username}", &username);
        if !mount_points.iter().any(|it| filled(it) == prefix) {
            losses.add(MOUNTED, format!("{client_id} ({prefix})"));
        }
    }
    let Some(subscriptions) = read_subscriptions(api, &client_id, stops)? else {
        losses.add(VANISHED, client_id);
        return Ok(None);
    };
    // If the client's node does not answer, EMQX returns an empty list instead of an error.
    if subscriptions.is_empty() && client.subscriptions_cnt > Some(0) {
        losses.add(MISCOUNTED, &client_id);
    }
    let queued = client.mqueue_len.unwrap_or(0).saturating_add(client.inflight_cnt.unwrap_or(0));
    if client.durable == Some(true) && !client.connected {
        losses.add(QUEUED, format!("{client_id} (not counted)"));
    } else if queued > 0 {
        losses.add(QUEUED, format!("{client_id} ({queued})"));
    }
    let disconnected_at = client.disconnected_at.filter(|_| !client.connected);
    let disconnected_at = disconnected_at.and_then(|at| OffsetDateTime::parse(&at, &Rfc3339).ok());
    Ok(Some(LiveSession {
        client_id,
        is_application: false,
        expiry_s: u32::try_from(client.expiry_interval).ok().filter(|s| *s != u32::MAX),
        offline_since_s: disconnected_at.and_then(|at| at.unix_timestamp().try_into().ok()),
        subscriptions: subscriptions.into_iter().map(EmqxSubscription::translate).collect(),
    }))
}

/// Asks for those of one client, because that reply has no pages that could shift.
fn read_subscriptions(
    api: &mut dyn RestApi,
    client_id: &str,
    stops: &mut Vec<String>,
) -> Result<Option<Vec<EmqxSubscription>>, String> {
    let id = escape(client_id);
    let found: Option<Vec<EmqxSubscription>> = get(api, &format!("{CLIENTS}/{id}/subscriptions"))?;
    if found.iter().flatten().all(|subscription| subscription.durable.is_some()) {
        return Ok(found);
    }
    // A release without durable sessions may have left out `$share/GROUP/`. This list has it, but
    // EMQX has to search all subscriptions for it.
    let path = format!("/api/v5/subscriptions?clientid={id}");
    let list = PagedList { paging: Paging::Emqx, path: &path, key: Some("topic") };
    list.read(api, stops, |_, subscription| Ok(Some(subscription)))
}

impl EmqxSubscription {
    fn translate(self) -> LiveSubscription {
        LiveSubscription {
            filter: self.topic,
            qos: self.qos,
            no_local: self.nl == Some(1),
            retain_as_published: self.rap == Some(1),
            retain_handling: self.rh.unwrap_or(0),
            id: self.clientid.as_u64().and_then(|id| id.try_into().ok()),
        }
    }
}
