//! Puts an explanation into words.

use sluice_events::history::Restore;
use sluice_history::explain::{
    Absence, Away, Cause, Change, Doubt, Ending, Explanation, NearMiss, Outcome, Recipient, WhyAway,
};
use sluice_mqtt::ReasonCode;
use sluice_mqtt::mount::Mount;
use sluice_routing::DelayedMessage;
use sluice_storage::facts::{Cancellation, Gap, Refusal, WillFate, WillNote};
use sluice_storage::{MessageRef, is_integration};
use sluice_telemetry::{DropReason, clock};

/// The name of an outcome in the REST API, and its sentence.
pub(super) type Verdict = (&'static str, String);

/// For any number of subscriptions but one. `outcomes` has the name of each subscription's outcome.
pub(super) fn summary(explanation: &Explanation, mut outcomes: Vec<&str>) -> String {
    outcomes.sort_unstable();
    let counts = outcomes
        .chunk_by(|a, b| a == b)
        .map(|same| format!("{} {}", same.len(), same[0].to_lowercase().replace('_', " ")));
    let counts = Vec::from_iter(counts).join(", ");
    let at_least = if explanation.is_truncated { "At least " } else { "" };
    match outcomes.len() {
        0 if explanation.gap.is_some() => "No matching subscription is on record.".to_owned(),
        0 => "No subscription matched at that moment.".to_owned(),
        all => format!("{at_least}{all} subscriptions matched at that moment: {counts}."),
    }
}

pub(super) fn delayed(delayed: &DelayedMessage, publisher: &str) -> String {
    let topic = delayed.message.view().topic;
    let left = duration(delayed.due_ms.saturating_sub(clock::wall_ms()));
    format!("A delayed message of {publisher} to {topic} is due in {left}.")
}

pub(super) fn recipient(recipient: &Recipient, client: &str) -> Verdict {
    let missed = |why: &str| format!("{client} did not get it: {why}.");
    let offline = recipient.away.as_ref().map(away);
    let after = after(recipient.away.as_ref());
    match &recipient.outcome {
        Outcome::Acknowledged if is_integration(client) => {
            ("ACKNOWLEDGED", format!("{client} passed it to its target."))
        }
        Outcome::Acknowledged => ("ACKNOWLEDGED", format!("{client} acknowledged it.")),
        Outcome::Rejected(code) => {
            let meaning = ReasonCode::from_byte(*code).map_or("unknown", ReasonCode::text);
            ("REJECTED", format!("{client} rejected it with the code {code:#04X} ({meaning})."))
        }
        Outcome::Sent if recipient.qos.is_none() => ("SENT", format!("It was sent to {client}.")),
        Outcome::Sent => {
            ("SENT", format!("It was sent to {client} at QoS 0, which has no acknowledgement."))
        }
        Outcome::Waiting => match offline {
            Some(offline) => {
                ("WAITING", format!("It is waiting for {client}, which is {offline}."))
            }
            None => ("WAITING", format!("It is waiting for {client} to take and acknowledge it.")),
        },
        Outcome::Backlogged => ("WAITING", "It is waiting for a member of the group.".to_owned()),
        Outcome::NotRouted => ("WAITING", "It is stored, and waiting to be routed.".to_owned()),
        Outcome::Dropped(DropReason::MessageExpired) => {
            ("EXPIRED", format!("It expired while it waited for {client}."))
        }
        Outcome::Dropped(DropReason::NotAuthorized) => {
            ("DENIED", format!("A topic rule did not allow {client} to receive it."))
        }
        Outcome::Dropped(reason) => {
            let ended = recipient.ending.map(|how| ending(how, recipient.filter.as_str()).1);
            let why = ended.as_deref().unwrap_or(dropped(*reason));
            // A queue does not know whether it had sent the copy when its session ended.
            let when = match *reason == DropReason::SessionEnded {
                true => format!("before {client} acknowledged it"),
                false => format!("for {client}"),
            };
            ("DROPPED", format!("It was dropped {when}: {why}{after}."))
        }
        Outcome::Unacknowledged => (
            "UNACKNOWLEDGED",
            format!(
                "It was sent to {client}, whose session ended without an acknowledgement{after}."
            ),
        ),
        Outcome::GivenTo(member) => {
            ("OTHER_MEMBER", format!("It was given to {member}, another member of the group."))
        }
        Outcome::Offline => {
            let offline = offline.as_deref().unwrap_or("offline");
            ("OFFLINE", missed(&format!("it was {offline}, and QoS 0 is not queued")))
        }
        Outcome::NoLocal if is_integration(client) => {
            ("FILTERED", format!("{client} published it, and skips it to prevent a loop."))
        }
        Outcome::NoLocal => {
            ("NO_LOCAL", missed("it published the message, and its subscription has No Local"))
        }
        Outcome::Filtered => {
            ("FILTERED", format!("{client} left it out, by its condition or to end a loop."))
        }
        Outcome::Unknown(reason) => unknown(client, &doubt(*reason)),
    }
}

pub(super) fn absence(client: &str, absence: &Absence, message: &MessageRef) -> Verdict {
    let when = |change: &Change, direction: &str| {
        let apart =
            change.time_ms.map(|ms| duration(ms.abs_diff(message.batch().received_at_ms())));
        apart.map_or_else(|| direction.to_owned(), |apart| format!("{apart} {direction}"))
    };
    let later = absence.subscribed_later.as_ref().map(|change| {
        format!("it subscribed to {} {}", change.filter.as_str(), when(change, "later"))
    });
    let and_later = later.as_ref().map(|later| format!(", and {later}")).unwrap_or_default();
    let was_offline = absence.away.as_ref().map(|it| format!("it was {}{and_later}", away(it)));
    let (outcome, why) = match (&absence.cause, later) {
        (Cause::Unknown(reason), _) => return unknown(client, gap(*reason)),
        (Cause::Replay(filter), _) => {
            let why = format!("the deliveries of its replay {} are not recorded", filter.as_str());
            return unknown(client, &why);
        }
        (Cause::Retained, _) => return unknown(client, &doubt(Doubt::Retained)),
        (Cause::OutsideTenant, _) => {
            ("NOT_SUBSCRIBED", "the topic is outside its tenant".to_owned())
        }
        (Cause::Imported, _) => {
            let why = "its session was imported or restored later, without its earlier records";
            return unknown(client, why);
        }
        (Cause::Rewritten { requested, stored }, _) => {
            let (old, new) = (requested.as_str(), stored.as_str());
            ("REWRITTEN", format!("a rule had turned its filter {old} into {new}{and_later}"))
        }
        (Cause::RuleChange(what), _) => {
            ("REWRITTEN", format!("its subscription was {what}{and_later}"))
        }
        (Cause::Ended(change, how), _) => {
            let (outcome, what) = ending(*how, change.filter.as_str());
            let after = after(absence.away.as_ref());
            (outcome, format!("{what} {}{after}{and_later}", when(change, "earlier")))
        }
        (Cause::Denied { subscribe, reason }, _) => {
            let (filter, when) = (subscribe.filter.as_str(), when(subscribe, "earlier"));
            let why = format!("its SUBSCRIBE to {filter} was denied {when} ({reason}){and_later}");
            ("SUBSCRIBE_DENIED", why)
        }
        (_, Some(later)) => ("SUBSCRIBED_LATER", was_offline.unwrap_or(later)),
        (Cause::NearMiss(filter, miss), None) => {
            let mount = absence.mount_point.clone().unwrap_or_else(|| Mount::of_client(client));
            let own = |name| mount.own_topic(name).unwrap_or(name);
            let but = near_miss(*miss, own(filter.plain()), own(message.view().topic));
            ("NEAR_MISS", format!("its filter {} nearly matches, but {but}", filter.as_str()))
        }
        (Cause::NoMatch, None) => match &absence.mount_point {
            Some(mount) if mount.own_topic(message.view().topic).is_none() => {
                let prefix = mount.topic_prefix();
                ("NOT_SUBSCRIBED", format!("the topic is outside its mount point {prefix}"))
            }
            Some(_) | None => ("NOT_SUBSCRIBED", "it had no matching subscription".to_owned()),
        },
        (Cause::NoSession, None) => {
            let unknown = "no session with this client ID is on record for that moment";
            ("NO_SESSION", was_offline.unwrap_or_else(|| unknown.to_owned()))
        }
    };
    let then = if message.view().retain { " when it was published" } else { "" };
    (outcome, format!("{client} did not get it{then}: {why}."))
}

pub(super) const MORE_REFUSALS: &str =
    "More PUBLISH packets were refused in this period than Sluice can list.";

pub(super) fn refusal(refusal: &Refusal, publisher: &str) -> String {
    let Refusal { topic, reason, .. } = refusal;
    if let Some((cause, topic)) = Cancellation::of(refusal) {
        let why = cause.text();
        return format!(
            "The delayed message of {publisher} to {topic} was cancelled because {why}."
        );
    }
    let why = if *reason == DropReason::DeliveryFailed {
        "the topic is reserved or invalid, or a topic service gave no answer"
    } else {
        dropped(*reason)
    };
    format!("The PUBLISH of {publisher} to {topic} was refused: {why}.")
}

pub(super) fn restore(restore: &Restore) -> String {
    format!("Sluice cannot tell what happened between a backup and its restore: {restore}.")
}

/// `None` if the Will is due by now.
pub(super) fn will(WillNote { client_id, topic, fate, time_ms }: &WillNote) -> Option<Verdict> {
    let will = format!("The Will of {client_id} to {topic}");
    let why = match fate {
        WillFate::Delayed { by_ms } => {
            let left = duration(time_ms.saturating_add(*by_ms).checked_sub(clock::wall_ms())?);
            return Some(("DELAYED", format!("{will} is delayed, and is due in {left}.")));
        }
        WillFate::Disconnected => "the client disconnected normally",
        WillFate::Reconnected => "the client reconnected before it was due",
        WillFate::Denied => "the client was not allowed to publish it",
    };
    Some(("CANCELLED", format!("{will} was discarded because {why}.")))
}

/// Such as "pump-3 was turned away 5 s ago: its login was refused (…)".
pub(super) fn turned_away(client: &str, away: &Away) -> Option<String> {
    let age = duration(clock::wall_ms().saturating_sub(away.since_ms?));
    Some(format!("{client} was turned away {age} ago: {}", why_away(&away.why)?))
}

/// Such as "offline after its keep-alive expired".
pub(super) fn away(away: &Away) -> String {
    let link = if matches!(away.why, WhyAway::LoginRefused(_)) { "because" } else { "after" };
    why_away(&away.why).map_or_else(|| "offline".to_owned(), |why| format!("offline {link} {why}"))
}

/// Continues a sentence about the end of a session.
fn after(away: Option<&Away>) -> String {
    let Some(Away { why, .. }) = away else { return String::new() };
    let link = if matches!(why, WhyAway::LoginRefused(_)) { "and" } else { "after" };
    why_away(why).map(|why| format!(", {link} {why}")).unwrap_or_default()
}

fn why_away(why: &WhyAway) -> Option<String> {
    let text: &str = match why {
        WhyAway::LoginRefused(reason) => &format!("its login was refused ({reason})"),
        WhyAway::Left => "it disconnected",
        WhyAway::ConnectionLost => "its socket closed without a DISCONNECT",
        WhyAway::KeepAlive => "its keep-alive expired",
        WhyAway::Kicked => "an administrator disconnected it",
        WhyAway::TakenOver => "another connection took over its client ID",
        WhyAway::Shutdown => "its node shut down",
        WhyAway::NodeFailed => "its node failed or restarted",
        WhyAway::Restored => "a backup was restored",
        WhyAway::PacketTooLarge => "it sent a packet above the size limit",
        WhyAway::Closed(reason) => &format!("Sluice disconnected it ({reason})"),
        WhyAway::Unknown => return None,
    };
    Some(text.to_owned())
}

fn unknown(client: &str, why: &str) -> Verdict {
    ("UNKNOWN", format!("Sluice cannot tell whether {client} got it: {why}."))
}

fn ending(ending: Ending, filter: &str) -> Verdict {
    let ended = |how: &str| ("SESSION_ENDED", how.to_owned());
    match ending {
        Ending::Unsubscribed => ("UNSUBSCRIBED", format!("it had unsubscribed from {filter}")),
        Ending::RemovedByAdministrator => {
            ("UNSUBSCRIBED", format!("an administrator had unsubscribed it from {filter}"))
        }
        Ending::Removed => ("UNSUBSCRIBED", format!("its subscription to {filter} was removed")),
        Ending::CleanStart => ("CLEAN_START", "a clean start ended its session".to_owned()),
        Ending::Disconnected => ended("its clean session ended with its connection"),
        Ending::SessionExpired => ended("its session expired"),
        Ending::SessionRemoved => ended("an administrator removed its session"),
        Ending::SessionEnded => ended("its session ended"),
        Ending::Unknown => ("NOT_SUBSCRIBED", format!("its subscription to {filter} ended")),
    }
}

pub(super) fn near_miss(miss: NearMiss, filter: &str, topic: &str) -> String {
    match miss {
        NearMiss::Case => "upper and lower case differ".to_owned(),
        NearMiss::Ends => "a slash or a space at one end differs".to_owned(),
        NearMiss::Dollar => "a wildcard does not match a first level that begins with $".to_owned(),
        NearMiss::TopicIsLonger => "the topic has more levels".to_owned(),
        NearMiss::TopicIsShorter => "the topic has fewer levels".to_owned(),
        NearMiss::Level(index) => {
            let [wanted, found] = [filter, topic].map(|it| it.split('/').nth(index).unwrap_or(""));
            format!("the topic has \"{found}\" instead of \"{wanted}\"")
        }
    }
}

fn dropped(reason: DropReason) -> &'static str {
    match reason {
        DropReason::NoSubscribers => "no member of the group was connected",
        DropReason::RateLimits => "a rate limit or the throughput quota was exceeded",
        DropReason::PacketTooLarge => "it exceeded the maximum packet size",
        DropReason::QuotaExceeded => {
            "a subscriber's queue, or the retained or delayed messages, had no room"
        }
        DropReason::InflightWindowExceeded => "the client acknowledged too slowly",
        DropReason::ChannelNotWritable => "the client read too slowly",
        DropReason::QueueLimitExceeded => "the queue was full",
        DropReason::MessageExpired => "it expired",
        DropReason::SessionEnded => "the session ended",
        DropReason::DeliveryFailed => "its destination rejected it",
        DropReason::InvalidBridgeTopic => {
            "the bridge could not convert it, or had no valid topic for it"
        }
        DropReason::InternalError => "an internal error occurred",
        DropReason::NotAuthorized => "the client's topic rules do not allow it",
        DropReason::StorageDamaged => "it could not be read from storage",
        DropReason::QueueEmptied => "an administrator emptied the queue",
        DropReason::Erased => "its tenant was deleted",
    }
}

fn doubt(doubt: Doubt) -> String {
    match doubt {
        Doubt::Gap(reason) => gap(reason).to_owned(),
        Doubt::Twins => {
            "identical copies of the same millisecond had different outcomes".to_owned()
        }
        Doubt::Replay => "the deliveries of a replay are not recorded".to_owned(),
        Doubt::Retained => "it subscribed later, which normally delivers a retained message, but \
                            such deliveries are not recorded"
            .to_owned(),
        Doubt::Restored => "a restored backup may have brought it back".to_owned(),
        Doubt::Race => "its connection began or ended while the message was routed".to_owned(),
        Doubt::ManyDropped(reason) => {
            format!("too many of its messages were dropped to list each ({})", dropped(reason))
        }
    }
}

pub(super) fn gap(gap: Gap) -> &'static str {
    match gap {
        Gap::Gone => "the records are no longer kept",
        Gap::NotRecorded => "that was not recorded",
        Gap::Overflow => "too much happened to record or search all of it",
        Gap::Lost => "the records of that time are missing, for example because of a crash",
        Gap::NotYet => "the records are not written yet",
    }
}

/// The times of table rows are exact only to about a second.
pub(super) fn duration(ms: u64) -> String {
    match ms.saturating_add(500) / 1000 {
        0 => "a moment".to_owned(),
        seconds @ 1..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds @ 7200..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

pub(super) fn messages(count: u64) -> String {
    format!("{count} message{}", if count == 1 { "" } else { "s" })
}
