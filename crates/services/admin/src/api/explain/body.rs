//! The response. Times are in milliseconds since 1970-01-01 UTC.

use serde::Serialize;
use sluice_history::explain::{Explanation, Found, Outcome, Recipient, Wanted};
use sluice_mqtt::{ClientId, QoS};
use sluice_routing::DelayedMessage;
use sluice_storage::facts::{Refusal, Rows};
use sluice_storage::{MessageKind, PastMessage};
use sluice_telemetry::clock;
use utoipa::ToSchema;

use super::lookups::name;
use super::sentences;
use crate::api::browsing::PastPayload;
use crate::api::state::Api;

const SHOWN_BYTES: usize = 1024;

#[derive(Default, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct ExplanationBody {
    /// The answer in one sentence: for `clientId`, or else for the whole message.
    summary: String,
    /// The outcome for `clientId`. Without a matching subscription: SUBSCRIBED_LATER, NEAR_MISS,
    /// SUBSCRIBE_DENIED, UNSUBSCRIBED, CLEAN_START, SESSION_ENDED, NOT_SUBSCRIBED, NO_SESSION or
    /// UNKNOWN. Without a message: DELAYED, PUBLISH_REFUSED, EXCLUDED or NO_MESSAGE.
    outcome: Option<&'static str>,
    message: Option<ExplainedMessage>,
    /// The subscriptions that matched at that moment.
    recipients: Vec<ExplainedRecipient>,
    /// PUBLISH packets for `topic` that were refused, newest first.
    refusals: Vec<RefusedPublish>,
    /// What this answer leaves out.
    notes: Vec<String>,
    /// When the history begins, in milliseconds since 1970-01-01 UTC.
    kept_since: u64,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct ExplainedMessage {
    id: String,
    time: u64,
    topic: String,
    publisher: String,
    /// Like `publisher`, but an integration has its name instead of its ID.
    publisher_name: String,
    qos: u8,
    retain: bool,
    will: bool,
    payload_size: usize,
    /// The first 1024 bytes.
    #[serde(flatten)]
    #[schema(value_type = PastPayload)]
    payload: Option<PastPayload>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct ExplainedRecipient {
    client_id: String,
    /// Like `clientId`, but an integration has its name instead of its ID.
    name: String,
    topic_filter: String,
    qos: Option<u8>,
    /// ACKNOWLEDGED, SENT, WAITING, EXPIRED, DROPPED, DENIED, OTHER_MEMBER, UNACKNOWLEDGED, OFFLINE,
    /// NO_LOCAL, FILTERED or UNKNOWN.
    outcome: &'static str,
    /// Why the message was dropped, as in `/api/dropped-messages`.
    reason: Option<&'static str>,
    /// For OTHER_MEMBER: the client that got the message.
    member: Option<String>,
    sentence: String,
}

#[derive(Serialize, ToSchema)]
struct RefusedPublish {
    /// The time of the last one.
    time: u64,
    publisher: String,
    topic: String,
    /// As in `/api/dropped-messages`.
    reason: &'static str,
    count: u64,
    sentence: String,
}

impl ExplanationBody {
    pub(super) fn new(api: &Api, found: &Found, kept_since: u64) -> Self {
        let note = "More PUBLISH packets were refused in this period than Sluice can list.";
        Self {
            refusals: found.refusals.iter().map(|it| RefusedPublish::new(api, it)).collect(),
            notes: Vec::from_iter(found.omits_refusals.then(|| note.to_owned())),
            kept_since,
            ..Self::default()
        }
    }

    /// Adds a message that is not in the history yet.
    pub(super) fn with_delayed(mut self, api: &Api, delayed: &DelayedMessage) -> Self {
        let publisher = name(api, delayed.message.batch().publisher().client_id.as_str());
        let summary = sentences::delayed(delayed, &publisher);
        if self.message.is_none() {
            return Self { outcome: Some("DELAYED"), summary, ..self };
        }
        self.notes.push(summary);
        self
    }

    pub(super) fn without_message(mut self, api: &Api, wanted: &Wanted) -> Self {
        let policy = api.explainer.history().policy();
        let topic = &wanted.topic;
        let (outcome, summary) = if let Some(refusal) = self.refusals.first() {
            ("PUBLISH_REFUSED", refusal.sentence.clone())
        } else if policy.excludes(topic) || topic.starts_with("$SYS/") {
            ("EXCLUDED", format!("Messages on {topic} are excluded from the history."))
        } else {
            let from = wanted
                .publisher
                .as_ref()
                .map_or_else(String::new, |id| format!(" from {}", name(api, id)));
            ("NO_MESSAGE", format!("The history has no message on {topic}{from} in this period."))
        };
        if let Ok(Some(new)) = api.sessions.rules().current().rewrites().topic(topic, None) {
            self.notes.push(format!("A rule now rewrites this topic. Ask about {new}."));
        }
        if *wanted.period.start() < self.kept_since {
            let age = sentences::duration(clock::wall_ms().saturating_sub(self.kept_since));
            self.notes
                .push(format!("The history goes back {age}. Earlier messages are not known."));
        }
        Self { outcome: Some(outcome), summary, ..self }
    }

    pub(super) fn with_message(
        mut self,
        api: &Api,
        past: &PastMessage,
        shows_payload: bool,
        explanation: &Explanation,
        client: Option<&ClientId>,
    ) -> Self {
        let message = ExplainedMessage::new(api, past, shows_payload);
        self.recipients =
            explanation.recipients.iter().map(|it| ExplainedRecipient::new(api, it)).collect();
        let verdict = client.and_then(|client| {
            let shown = name(api, client.as_str());
            let own = explanation.recipients.iter().filter(|it| it.client_id == *client);
            Some(match &explanation.absence {
                Some(absence) => sentences::absence(&shown, absence, &past.message),
                None => sentences::recipient(own.min_by_key(|it| rank(&it.outcome))?, &shown),
            })
        });
        self.outcome = verdict.as_ref().map(|(outcome, _)| *outcome);
        self.summary = match (verdict, &self.recipients[..]) {
            (Some((_, sentence)), _) => sentence,
            (None, [only]) => only.sentence.clone(),
            (None, all) => {
                sentences::summary(explanation, all.iter().map(|it| it.outcome).collect())
            }
        };
        if explanation.is_truncated {
            let max = Rows::MAX;
            self.notes.push(format!("Only {max} subscriptions are listed. Ask about a client."));
        }
        if let Some(gap) = explanation.gap {
            self.notes.push(format!("Subscriptions may be missing: {}.", sentences::gap(gap)));
        }
        if message.retain && message.payload_size > 0 {
            let note = "Clients that subscribed later may have received this as a retained \
                        message. Sluice does not record that.";
            self.notes.push(note.to_owned());
        }
        Self { message: Some(message), ..self }
    }
}

/// Of several subscriptions, the one that came closest to a delivery speaks for the client.
fn rank(outcome: &Outcome) -> u8 {
    match outcome {
        Outcome::Acknowledged => 0,
        Outcome::Sent | Outcome::Unacknowledged => 1,
        Outcome::Waiting | Outcome::Backlogged | Outcome::NotRouted | Outcome::Unknown(_) => 2,
        Outcome::Dropped(_) | Outcome::Offline | Outcome::Filtered => 3,
        Outcome::GivenTo(_) | Outcome::NoLocal => 4,
    }
}

impl ExplainedMessage {
    fn new(api: &Api, past: &PastMessage, shows_payload: bool) -> Self {
        let (view, batch) = (past.message.view(), past.message.batch());
        let size = view.payload.len();
        let shown = &view.payload[..size.min(SHOWN_BYTES)];
        Self {
            id: past.id.to_string(),
            time: batch.received_at_ms(),
            topic: view.topic.to_owned(),
            publisher: batch.publisher().client_id.as_str().to_owned(),
            publisher_name: name(api, batch.publisher().client_id.as_str()),
            qos: view.qos.bits(),
            retain: view.retain,
            will: view.kind == MessageKind::Will,
            payload_size: size,
            payload: shows_payload.then(|| PastPayload::new(shown, size)),
        }
    }
}

impl ExplainedRecipient {
    fn new(api: &Api, recipient: &Recipient) -> Self {
        let name = name(api, recipient.client_id.as_str());
        let (outcome, sentence) = sentences::recipient(recipient, &name);
        let mut explained = Self {
            client_id: recipient.client_id.as_str().to_owned(),
            name,
            topic_filter: recipient.filter.as_str().to_owned(),
            qos: recipient.qos.map(QoS::bits),
            outcome,
            reason: None,
            member: None,
            sentence,
        };
        if let Outcome::Dropped(reason) = recipient.outcome {
            explained.reason = Some(reason.text());
        } else if let Outcome::GivenTo(member) = &recipient.outcome {
            explained.member = Some(member.as_str().to_owned());
        }
        explained
    }
}

impl RefusedPublish {
    fn new(api: &Api, refusal: &Refusal) -> Self {
        Self {
            time: refusal.time_ms,
            publisher: refusal.client_id.to_string(),
            topic: refusal.topic.to_string(),
            reason: refusal.reason.text(),
            count: refusal.count,
            sentence: sentences::refusal(refusal, &name(api, &refusal.client_id)),
        }
    }
}
