//! Which messages of a period a client has missed, and why: `/api/messages/deliveries`.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use sluice_history::explain::{
    Counts, Deliveries, DeliveryGap, Finding, Found, Period, Status, Wanted,
};
use sluice_mqtt::{ClientId, matches, overlap};
use sluice_storage::HistoryError;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use super::body::{rewrite, verdict};
use super::lookups::Lookups;
use super::omissions::Omission;
use super::question;
use super::sentences::{self, messages};
use crate::api::access::QueryParams;
use crate::api::browsing::excluded_topics;
use crate::api::handler::routes;
use crate::api::scope::Scope;
use crate::api::state::Api;
use crate::http::error::{ApiError, ErrorBody};

/// An answer needs much memory, so further questions wait for their turn.
static TURN: Semaphore = Semaphore::const_new(1);
/// Each message of the period is compared with each filter.
const MAX_FILTERS: usize = 100;

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(count_deliveries))
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct DeliveriesParams {
    /// The client, or the name of the integration, that should have received the messages.
    client_id: String,
    /// A topic or a topic filter. By default, all that the client has subscribed to in the history.
    topic: Option<String>,
    /// Only the messages from the client with this ID.
    publisher: Option<String>,
    /// The earliest time, in milliseconds since 1970-01-01 UTC. By default, the history's start.
    since: Option<u64>,
    /// The latest time.
    until: Option<u64>,
}

/// Times are in milliseconds since 1970-01-01 UTC.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct DeliveriesBody {
    /// The answer in words.
    summary: String,
    /// The filters whose messages are counted.
    topic_filters: Vec<String>,
    /// The start of the period that the answer covers.
    since: u64,
    until: u64,
    /// False if the counts leave out a part of the period, some topics, denied subscriptions or
    /// refused messages. `notes` says which.
    complete: bool,
    counts: DeliveryCounts,
    /// The messages on these topics that Sluice refused from their publishers. They are not in `counts`.
    refused: u64,
    /// The parts of the period between a backup and its restore.
    discarded: Vec<DiscardedPeriod>,
    /// Newest first, and up to 50 of each status.
    gaps: Vec<ExplainedGap>,
    /// Up to 60 equal parts of the period, oldest first.
    intervals: Vec<DeliveryInterval>,
    notes: Vec<String>,
}

#[derive(Serialize, ToSchema)]
struct DeliveryCounts {
    /// The sum of the others.
    total: u64,
    acknowledged: u64,
    /// Passed to the connection at QoS 0, which has no acknowledgement.
    sent: u64,
    missed: u64,
    /// Answered with an error code.
    rejected: u64,
    waiting: u64,
    unknown: u64,
    /// Given to another member of a group, or left out by No Local or an integration's condition.
    skipped: u64,
}

#[derive(Serialize, ToSchema)]
struct DiscardedPeriod {
    since: u64,
    until: u64,
}

#[derive(Serialize, ToSchema)]
struct DeliveryInterval {
    since: u64,
    counts: DeliveryCounts,
}

/// Messages that were not delivered, or may not have been, for the same reason.
#[derive(Serialize, ToSchema)]
struct ExplainedGap {
    /// MISSED, REJECTED, WAITING or UNKNOWN.
    status: &'static str,
    count: u64,
    /// The time of the first message.
    since: u64,
    /// The time of the last one.
    until: u64,
    /// The ID of the first message, which the remaining fields describe.
    message: String,
    topic: String,
    /// As in `/api/messages/explain`.
    outcome: &'static str,
    sentence: String,
}

/// Counts what became of the messages of a period for one client, and lists the gaps with their
/// causes. Each message has the same outcome as in `/api/messages/explain`.
#[utoipa::path(get, path = "/api/messages/deliveries", tag = "messages", params(DeliveriesParams),
    responses((status = 200, body = DeliveriesBody),
        (status = 409, description = "The history is off", body = ErrorBody)))]
async fn count_deliveries(
    State(api): State<Arc<Api>>,
    scope: Scope,
    QueryParams(params): QueryParams<DeliveriesParams>,
) -> Result<Json<DeliveriesBody>, ApiError> {
    let lookups = Lookups { api: &api, scope: &scope };
    let times = question::period(params.since, params.until)?;
    let topic = params.topic.as_deref().map(question::filter).transpose()?;
    let mut notes = Vec::new();
    let client = lookups.client_id(Some(params.client_id), topic.as_deref(), &mut notes).await;
    let client = ClientId::new(&client.ok_or_else(|| ApiError::invalid("clientId is required"))?);
    let publisher = lookups.client_id(params.publisher, topic.as_deref(), &mut notes).await;
    let deadline = Instant::now() + question::PARTIAL_AFTER;
    let answer = async {
        let _turns = (scope.scan_turn().await, TURN.acquire().await);
        let (explainer, has_topic) = (api.explainer.within(&scope), topic.is_some());
        let (filters, mut omission) = filters(lookups, &client, topic).await?;
        let mut wanted = Vec::new();
        for (topic, since_ms) in filters {
            let rewritten = lookups.rewritten(&topic).await;
            if rewritten.is_incomplete {
                omission = Some(format!("A rule may have rewritten some topics of {topic}."));
            }
            let (publisher, period) =
                (publisher.clone(), since_ms.max(*times.start())..=*times.end());
            wanted.push(Wanted { topic, rewritten, publisher, period });
        }
        let period = Period { times, wanted: wanted.clone() };
        let found = explainer.deliveries(&client, period, deadline).await?;
        let mut body = DeliveriesBody::new(lookups, &client, &wanted, &found);
        let mut omissions = Vec::from_iter(body.uncovered_time(&found, params.since));
        omissions.extend(omission.map(Omission::topics));

        let covered = found.since_ms..=found.until_ms;
        for restore in explainer.restores(&(params.since.unwrap_or(found.since_ms)..=body.until)) {
            omissions.push(Omission::restore(&restore));
            body.discarded
                .push(DiscardedPeriod { since: restore.backup_ms, until: restore.restored_ms });
        }
        // With a topic, the messages of a denied subscription count as missed.
        if !has_topic {
            let denials = explainer.denials(&client, &covered);
            omissions.extend(Omission::denials(denials, &body.topic_filters));
        }
        let refusals = explainer.refusals(Period { times: covered, wanted });
        let refusals = match timeout_at(deadline, refusals).await {
            Err(_) | Ok(Err(HistoryError::Gone)) => {
                Found { omits_refusals: true, ..Found::default() }
            }
            Ok(found) => found?,
        };
        body.refused = refusals.refused;
        omissions.extend(Omission::refusals(lookups, &refusals));
        body.notes.extend(notes);
        Ok(body.with_omissions(omissions))
    };
    question::in_time(answer).await.map(Json)
}

/// The filters of a question with their start times, and a note if some topics cannot be counted.
async fn filters(
    lookups: Lookups<'_>,
    client: &ClientId,
    topic: Option<String>,
) -> Result<(Vec<(String, u64)>, Option<String>), HistoryError> {
    let mut filters = match topic {
        Some(topic) => vec![(topic, 0)],
        None => {
            let known = lookups.api.explainer.within(lookups.scope).filters(client).await?;
            known.map_or(vec![("#".to_owned(), 0)], Vec::from_iter)
        }
    };
    if filters.len() > MAX_FILTERS {
        filters.truncate(MAX_FILTERS);
        let note = format!("Only {MAX_FILTERS} of its filters are counted. Ask about a topic.");
        return Ok((filters, Some(note)));
    }
    let excluded = excluded_topics(lookups.api, lookups.scope);
    let excluded = excluded.iter().map(String::as_str).chain(["$SYS/#"]);
    let excluded =
        Vec::from_iter(excluded.filter(|it| filters.iter().any(|(own, _)| overlap(it, own))));
    let note = format!("Messages on {} are excluded from the history.", excluded.join(", "));
    Ok((filters, (!excluded.is_empty()).then_some(note)))
}

impl DeliveriesBody {
    fn new(lookups: Lookups<'_>, client: &ClientId, wanted: &[Wanted], found: &Deliveries) -> Self {
        let topic_filters = Vec::from_iter(wanted.iter().map(|it| it.topic.clone()));
        let (name, counts) = (lookups.name(client.as_str()), DeliveryCounts::new(&found.counts));
        let mut notes = Vec::new();
        if counts.sent > 0 {
            let note = "QoS 0 has no acknowledgement, so a message that was sent just before a \
                        connection broke may not have arrived.";
            notes.push(note.to_owned());
        }
        if found.unlisted > 0 {
            let unlisted = messages(found.unlisted);
            notes.push(format!(
                "The list omits earlier gaps, with {unlisted}. Ask about an earlier period."
            ));
        }
        let intervals = found
            .intervals()
            .map(|(since, counts)| DeliveryInterval { since, counts: DeliveryCounts::new(counts) });
        Self {
            summary: counts.summary(&name, &topic_filters),
            topic_filters,
            since: found.since_ms,
            until: found.until_ms,
            complete: false,
            refused: 0,
            discarded: Vec::new(),
            counts,
            gaps: found
                .gaps
                .iter()
                .map(|gap| ExplainedGap::new(lookups, &name, wanted, gap))
                .collect(),
            intervals: intervals.collect(),
            notes,
        }
    }

    /// Replaces the summary if the answer covers no time at all.
    fn uncovered_time(&mut self, found: &Deliveries, since: Option<u64>) -> Option<Omission> {
        let is_before_history =
            since.map_or(found.since_ms == found.until_ms, |it| it < found.since_ms);
        let note = match found.is_finished {
            true if !is_before_history => return None,
            true => "The history does not go back to the start of the period.",
            false => "The period could not be read in time. Ask about a shorter or earlier one.",
        };
        let covered_ms = found.until_ms - found.since_ms;
        if covered_ms == 0 && self.counts.total == 0 {
            self.summary.clear();
            return Some(Omission::new("Sluice cannot tell what happened in this period.", note));
        }
        let covered = sentences::duration(covered_ms.max(1000));
        Some(Omission::new(format!("This covers only the last {covered} of the period."), note))
    }

    fn with_omissions(mut self, omissions: Vec<Omission>) -> Self {
        self.complete = omissions.is_empty();
        for Omission { headline, notes } in omissions {
            if !self.summary.contains(&headline) {
                self.summary += if self.summary.is_empty() { "" } else { " " };
                self.summary += &headline;
            }
            self.notes.extend(notes);
        }
        self
    }
}

impl DeliveryCounts {
    fn new(counts: &Counts) -> Self {
        Self {
            total: counts.total(),
            acknowledged: counts[Status::Acknowledged],
            sent: counts[Status::Sent],
            missed: counts[Status::Missed],
            rejected: counts[Status::Rejected],
            waiting: counts[Status::Waiting],
            unknown: counts[Status::Unknown],
            skipped: counts[Status::Skipped],
        }
    }

    /// Only an acknowledgement shows that the client *got* a message.
    fn summary(&self, client: &str, filters: &[String]) -> String {
        let topics = match filters {
            [] => return format!("The history has no subscription of {client} to live messages."),
            [only] => only.clone(),
            all => format!("its {} topic filters", all.len()),
        };
        if self.total == 0 {
            return format!("The history has no message for {client} on {topics} in this period.");
        }
        let verb = if self.sent > 0 { "was sent" } else { "got" };
        let (delivered, total) = (self.acknowledged + self.sent, messages(self.total));
        let others = [
            (self.missed, "missed"),
            (self.rejected, "rejected"),
            (self.waiting, "waiting"),
            (self.unknown, "unknown"),
            (self.skipped, "given to other members or filtered out"),
        ];
        let others = others.iter().filter(|(count, _)| *count > 0);
        let others: String = others.map(|(count, what)| format!("; {count} {what}")).collect();
        format!("{client} {verb} {delivered} of {total} on {topics}{others}.")
    }
}

impl ExplainedGap {
    fn new(lookups: Lookups<'_>, client: &str, wanted: &[Wanted], gap: &DeliveryGap) -> Self {
        let (outcome, mut sentence) = match &gap.finding {
            Finding::Copy(copy) => verdict(lookups, copy, client),
            Finding::Absence(absence) => sentences::absence(client, absence, &gap.first.message),
        };
        let message = &gap.first.message;
        let (topic, from) = (message.view().topic, message.batch().publisher().client_id.as_str());
        if !wanted.iter().any(|it| matches(&it.topic, topic)) {
            sentence.extend(wanted.iter().find_map(|it| rewrite(it, from, topic, gap.since_ms())));
        }
        Self {
            status: match gap.finding.status() {
                Status::Acknowledged => "ACKNOWLEDGED",
                Status::Sent => "SENT",
                Status::Missed => "MISSED",
                Status::Rejected => "REJECTED",
                Status::Waiting => "WAITING",
                Status::Unknown => "UNKNOWN",
                Status::Skipped => "SKIPPED",
            },
            count: gap.count,
            since: gap.since_ms(),
            until: gap.until_ms,
            message: gap.first.id.to_string(),
            topic: topic.to_owned(),
            outcome,
            sentence,
        }
    }
}
