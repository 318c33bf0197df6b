//! The response. Times are in milliseconds since 1970-01-01 UTC.

use std::ops::RangeInclusive;

use serde::Serialize;
use sluice_history::explain::{Cause, Explainer, Explanation, Found, Outcome, Recipient, Wanted};
use sluice_mqtt::mount::Mount;
use sluice_mqtt::{ClientId, QoS, matches};
use sluice_routing::DelayedMessage;
use sluice_storage::facts::{Cancellation, Refusal, Rows};
use sluice_storage::{MessageKind, PastMessage};
use sluice_telemetry::clock;
use utoipa::ToSchema;

use super::lookups::Lookups;
use super::sentences::{self, Verdict};
use crate::api::browsing::PastPayload;
use crate::api::decoding::DecodedPayload;

const SHOWN_BYTES: usize = 1024;

#[derive(Default, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct ExplanationBody {
    /// The answer in one sentence: for `clientId`, or else for the whole message.
    summary: String,
    /// The outcome for `clientId`. Without a matching subscription: SUBSCRIBED_LATER, NEAR_MISS,
    /// SUBSCRIBE_DENIED, UNSUBSCRIBED, REWRITTEN, CLEAN_START, SESSION_ENDED, NOT_SUBSCRIBED,
    /// NO_SESSION or UNKNOWN. Without a message: DELAYED, CANCELLED, PUBLISH_REFUSED, EXCLUDED or
    /// NO_MESSAGE.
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
    #[serde(skip_serializing_if = "Option::is_none")]
    decoded: Option<DecodedPayload>,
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
    /// REJECTED, NO_LOCAL, FILTERED or UNKNOWN.
    outcome: &'static str,
    /// Why the message was dropped, as in `/api/dropped-messages`.
    reason: Option<&'static str>,
    /// For REJECTED: the MQTT reason code of the client's PUBACK or PUBREC.
    reason_code: Option<u8>,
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
    pub(super) fn new(lookups: Lookups<'_>, found: &Found, kept_since: u64) -> Self {
        let refusals = found.refusals.iter().filter(|it| Cancellation::of(it).is_none());
        Self {
            refusals: refusals.map(|it| RefusedPublish::new(lookups, it)).collect(),
            notes: Vec::from_iter(
                found.omits_refusals.then(|| sentences::MORE_REFUSALS.to_owned()),
            ),
            kept_since,
            ..Self::default()
        }
    }

    /// Adds the restores that may have discarded a newer message, or a later outcome.
    pub(super) fn add_restores(&mut self, explainer: &Explainer, period: &RangeInclusive<u64>) {
        let since_ms = self.message.as_ref().map_or(*period.start(), |it| it.time);
        let restores = explainer.restores(&(since_ms..=*period.end()));
        self.notes.extend(restores.iter().map(sentences::restore));
    }

    pub(super) fn add_notes(&mut self, notes: Vec<String>) {
        self.notes.extend(notes);
    }

    /// Adds a message that is not in the history yet.
    pub(super) fn with_delayed(mut self, lookups: Lookups<'_>, delayed: &DelayedMessage) -> Self {
        let publisher = lookups.name(delayed.message.batch().publisher().client_id.as_str());
        let summary = sentences::delayed(delayed, &publisher);
        if self.message.is_none() {
            return Self { outcome: Some("DELAYED"), summary, ..self };
        }
        self.notes.push(summary);
        self
    }

    /// Adds the rule by which the message was found, and what has failed since.
    pub(super) fn with_search(
        mut self,
        lookups: Lookups<'_>,
        wanted: &Wanted,
        found: &Found,
    ) -> Self {
        if wanted.rewritten.is_incomplete {
            let note = "A rule may have rewritten some of these topics. Ask about a single topic.";
            self.notes.push(note.to_owned());
        }
        let Some(ExplainedMessage { publisher, topic, time, .. }) = &self.message else {
            return self;
        };
        if !matches(&wanted.topic, topic) {
            self.summary.extend(rewrite(wanted, publisher, topic, *time));
        }
        let later = unpublished(lookups, found).filter(|(time_ms, _)| time_ms >= time);
        let failure = turned_away(found).map(|failure| format!("{failure}."));
        for sentence in later.map(|(_, (_, sentence))| sentence).into_iter().chain(failure) {
            self.notes.push(format!("A newer message may be missing. {sentence}"));
        }
        self
    }

    pub(super) fn without_message(
        mut self,
        lookups: Lookups<'_>,
        wanted: &Wanted,
        found: &Found,
    ) -> Self {
        let policy = lookups.api.explainer.history().policy();
        let topic = &wanted.topic;
        let new = lookups.new_topic(topic);
        let is_excluded =
            new.iter().chain([topic]).any(|it| policy.excludes(&lookups.scope.topic(it)));
        let (outcome, summary) = if let Some((_, verdict)) = unpublished(lookups, found) {
            verdict
        } else if is_excluded || topic.starts_with("$SYS/") {
            ("EXCLUDED", format!("Messages on {topic} are excluded from the history."))
        } else {
            let from = wanted
                .publisher
                .as_ref()
                .map_or_else(String::new, |id| format!(" from {}", lookups.name(id)));
            let hint = hint(lookups, wanted, found).unwrap_or_default();
            let none = format!("The history has no message on {topic}{from} in this period");
            ("NO_MESSAGE", format!("{none}{hint}."))
        };
        self.notes.extend(new.map(|new| format!("A rule now rewrites this topic to {new}.")));
        if *wanted.period.start() < self.kept_since {
            let age = sentences::duration(clock::wall_ms().saturating_sub(self.kept_since));
            let earlier = match lookups.api.security.tenants().is_empty() {
                true => "are not known",
                false => "cannot be explained, even if their tenant's share still has them",
            };
            self.notes.push(format!("The history goes back {age}. Earlier messages {earlier}."));
        }
        Self { outcome: Some(outcome), summary, ..self }
    }

    /// `global` is the explained message. Does nothing if its payload is hidden.
    pub(super) async fn add_decoded(&mut self, lookups: Lookups<'_>, global: &[PastMessage]) {
        if let Some(message) = self.message.as_mut().filter(|message| message.payload.is_some()) {
            let decoded = lookups.api.payloads.decode_some(global).await.pop().flatten();
            message.decoded = decoded.map(|decoded| DecodedPayload::new(decoded, SHOWN_BYTES));
        }
    }

    pub(super) fn with_message(
        mut self,
        lookups: Lookups<'_>,
        past: &PastMessage,
        shows_payload: bool,
        explanation: &Explanation,
        client: Option<&ClientId>,
    ) -> Self {
        let message = ExplainedMessage::new(lookups, past, shows_payload);
        self.recipients =
            explanation.recipients.iter().map(|it| ExplainedRecipient::new(lookups, it)).collect();
        let verdict = client.and_then(|client| {
            let shown = lookups.name(client.as_str());
            Some(match &explanation.absence {
                Some(absence) => sentences::absence(&shown, absence, &past.message),
                None => verdict(lookups, explanation.closest(client)?, &shown),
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
        if let Some(absence) = &explanation.absence
            && let Cause::Rewritten { requested, .. } = &absence.cause
        {
            let rules = lookups.api.sessions.rules().rewrites_until(u64::MAX);
            let of_tenant = client.map(|id| Mount::of_client(id.as_str()));
            let mount = absence.mount_point.clone().or(of_tenant);
            let own = mount.and_then(|mount| mount.own_filter(requested));
            let rule = own.and_then(|own| rules.rule_for_filter(&own, message.time));
            self.summary.extend(rule.map(|rule| format!(" That was {rule}.")));
        }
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

pub(super) fn verdict(lookups: Lookups<'_>, recipient: &Recipient, name: &str) -> Verdict {
    if recipient.outcome == Outcome::Waiting
        && let Some(holdup) = lookups.holdup(recipient.client_id.as_str())
    {
        return ("WAITING", format!("It is waiting for {name}, which {holdup}."));
    }
    sentences::recipient(recipient, name)
}

/// A further sentence, about the rule by which a message was found.
pub(super) fn rewrite(
    wanted: &Wanted,
    publisher: &str,
    topic: &str,
    time_ms: u64,
) -> Option<String> {
    if let Some(rule) = wanted.rewritten.replay(publisher, topic, time_ms) {
        return Some(format!(" Under {rule}, {} is a replay of {topic}.", wanted.topic));
    }
    [("At that time", time_ms), ("Earlier", 0)].into_iter().find_map(|(when, since_ms)| {
        let rule = wanted.rewritten.rule(publisher, topic, since_ms..=time_ms)?;
        Some(format!(" {when}, {rule} turned {} into {topic}.", wanted.topic))
    })
}

/// A message that is known not to have reached the log, with its time.
fn unpublished(lookups: Lookups<'_>, found: &Found) -> Option<(u64, Verdict)> {
    let refusal = found.refusals.first().map(|it| {
        let outcome = if Cancellation::of(it).is_some() { "CANCELLED" } else { "PUBLISH_REFUSED" };
        (it.time_ms, (outcome, sentences::refusal(it, &lookups.name(&it.client_id))))
    });
    let will = found.will.as_ref().and_then(|it| Some((it.time_ms, sentences::will(it)?)));
    // A client that reports its state on its Will's topic discards the Will just after a refusal.
    refusal.or(will)
}

fn turned_away(found: &Found) -> Option<String> {
    let (client, away) = found.failed_publisher.as_ref()?;
    sentences::turned_away(client, away)
}

/// Continues the sentence that there is no message.
fn hint(lookups: Lookups<'_>, wanted: &Wanted, found: &Found) -> Option<String> {
    let similar = found.similar.as_ref().map(|(past, miss)| {
        let publisher = lookups.name(past.message.batch().publisher().client_id.as_str());
        let topic = past.message.view().topic;
        let difference = sentences::near_miss(*miss, &wanted.topic, topic);
        format!(", but {publisher} published to {topic}: {difference}")
    });
    let failure = turned_away(found).map(|failure| match wanted.publisher {
        Some(_) => format!(", and {failure}"),
        None => format!(". Its publisher is not known, but {failure}"),
    });
    if wanted.publisher.is_some() { failure.or(similar) } else { similar.or(failure) }
}

impl ExplainedMessage {
    fn new(lookups: Lookups<'_>, past: &PastMessage, shows_payload: bool) -> Self {
        let (view, batch) = (past.message.view(), past.message.batch());
        let size = view.payload.len();
        let shown = &view.payload[..size.min(SHOWN_BYTES)];
        Self {
            id: past.id.to_string(),
            time: batch.received_at_ms(),
            topic: view.topic.to_owned(),
            publisher: batch.publisher().client_id.as_str().to_owned(),
            publisher_name: lookups.name(batch.publisher().client_id.as_str()),
            qos: view.qos.bits(),
            retain: view.retain,
            will: view.kind == MessageKind::Will,
            payload_size: size,
            payload: shows_payload.then(|| PastPayload::new(shown, size)),
            decoded: None,
        }
    }
}

impl ExplainedRecipient {
    fn new(lookups: Lookups<'_>, recipient: &Recipient) -> Self {
        let name = lookups.name(recipient.client_id.as_str());
        let (outcome, sentence) = verdict(lookups, recipient, &name);
        let mut explained = Self {
            client_id: recipient.client_id.as_str().to_owned(),
            name,
            topic_filter: recipient.filter.as_str().to_owned(),
            qos: recipient.qos.map(QoS::bits),
            outcome,
            reason: None,
            reason_code: None,
            member: None,
            sentence,
        };
        if let Outcome::Dropped(reason) = recipient.outcome {
            explained.reason = Some(reason.text());
        } else if let Outcome::Rejected(code) = recipient.outcome {
            explained.reason_code = Some(code);
        } else if let Outcome::GivenTo(member) = &recipient.outcome {
            explained.member = Some(member.as_str().to_owned());
        }
        explained
    }
}

impl RefusedPublish {
    fn new(lookups: Lookups<'_>, refusal: &Refusal) -> Self {
        Self {
            time: refusal.time_ms,
            publisher: refusal.client_id.to_string(),
            topic: refusal.topic.to_string(),
            reason: refusal.reason.text(),
            count: refusal.count,
            sentence: sentences::refusal(refusal, &lookups.name(&refusal.client_id)),
        }
    }
}
