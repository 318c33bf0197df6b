//! Compares the broker's message history, and its explanations, with what the clients have seen.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_history::explain::{Cause, Explainer, Explanation, Outcome as Told};
use sluice_mqtt::ClientId;
use sluice_session::session_route;
use sluice_storage::{History as Reader, HistoryError, PastMessage, Seek, Selector, Stores};
use sluice_telemetry::DropReason;

use crate::history::{FIRST_WILL_PUBLISHER, History, Key, Outcome, SHARED_TOPICS, matches};
use crate::rewrites;
use crate::rng::Rng;
use crate::run::Simulation;
use crate::subscriber::key_of;

const NAME: &str = "past";
/// How many messages of each run are explained.
const SAMPLE: usize = 8;

/// The numbers of definite outcomes and of all, in runs without and with failures of nodes.
static OUTCOMES: Mutex<[(usize, usize); 2]> = Mutex::new([(0, 0); 2]);

pub(crate) fn forget_outcomes() {
    *OUTCOMES.lock() = Default::default();
}

/// An explanation that always said "unknown" would never be wrong.
pub(crate) fn assert_most_outcomes_were_definite() {
    let outcomes = *OUTCOMES.lock();
    eprintln!("definite outcomes without and with failures: {outcomes:?}");
    for ((definite, all), percent) in outcomes.into_iter().zip([90, 60]) {
        assert!(definite * 100 > all * percent, "only {definite} of {all} outcomes are definite");
    }
}

pub(crate) async fn check(sim: &Simulation, mut rng: Rng) {
    let stores = sim.pick_host(&mut rng).await.stores().expect("the node runs");
    if let Err(problem) = compare(sim, &stores, &mut rng).await {
        sim.trace.report_violation(NAME, problem);
    }
}

async fn compare(sim: &Simulation, stores: &Stores, rng: &mut Rng) -> Result<(), String> {
    let failed = |error: HistoryError| format!("cannot read the history: {error}");
    let kept = read_all(&*stores.history, false).await.map_err(failed)?;
    let backwards = read_all(&*stores.history, true).await.map_err(failed)?;
    let ids = |all: &[PastMessage]| BTreeSet::from_iter(all.iter().map(|past| past.id));
    if ids(&kept) != ids(&backwards) || kept.len() != backwards.len() {
        return Err(format!("{} messages forwards, {} backwards", kept.len(), backwards.len()));
    }
    let keyed = kept.iter().filter_map(|past| Some((key_of(past.message.view().payload)?, past)));
    let mut keyed: Vec<_> = keyed.collect();
    let mut counts = BTreeMap::<Key, usize>::new();
    keyed.iter().for_each(|(key, _)| *counts.entry(*key).or_default() += 1);
    check_counts(sim, &counts)?;
    // Clients cannot tell which of two transmissions they have received.
    keyed.retain(|(key, _)| counts[key] == 1);
    check_order(sim, keyed.iter().map(|(key, _)| *key))?;

    let explainer = Explainer::new(stores, Arc::default(), session_route);
    let is_rewritten = |topic: &str| rewrites::original(sim, topic) != topic;
    if let Some((_, past)) = keyed.iter().rfind(|(_, it)| is_rewritten(it.message.view().topic)) {
        rewrites::check(sim, &explainer, past).await?;
    }
    for number in 1..=SAMPLE.min(keyed.len()) {
        // Few messages reach a client only as retained ones, so the sample ends with one of them.
        let is_late = |(key, _): &(Key, _)| number == SAMPLE && late_receiver(sim, *key).is_some();
        let random = rng.below(keyed.len() as u64) as usize;
        let (key, past) = keyed.swap_remove(keyed.iter().position(is_late).unwrap_or(random));
        let late = late_receiver(sim, key);
        let explanation = explainer.message(past, late.as_ref()).await.map_err(failed)?;
        let told = explanation.recipients.iter().map(|it| (it.client_id.as_str(), &it.outcome));
        sim.trace.note(NAME, format_args!("{key:?} at {}: {:?}", past.id, Vec::from_iter(told)));
        check_explanation(sim, key, &explanation)?;
        late.map_or(Ok(()), |client| check_retained(key, &client, &explanation))?;
        let (definite, all) = &mut OUTCOMES.lock()[usize::from(sim.may_fail())];
        let outcomes = explanation.recipients.iter().map(|it| &it.outcome);
        *definite += outcomes.filter(|outcome| !matches!(outcome, Told::Unknown(_))).count();
        *all += explanation.recipients.len() + usize::from(explanation.gap.is_some());
    }
    crate::deliveries::check(sim, &explainer, &kept, rng).await
}

async fn read_all(reader: &dyn Reader, backwards: bool) -> Result<Vec<PastMessage>, HistoryError> {
    let everything: Selector = Arc::new(|_, _| true);
    let mut cursor = reader.seek(if backwards { Seek::End } else { Seek::Oldest }).await?;
    let mut all = Vec::new();
    loop {
        let step = match backwards {
            true => reader.read_back(&cursor, None, &everything).await?,
            false => reader.read(&cursor, None, &everything).await?,
        };
        all.extend(step.messages);
        if step.is_last {
            return Ok(all);
        }
        cursor = step.next;
    }
}

fn receivers(seen: &History, key: Key) -> BTreeSet<&str> {
    let sessions = seen.sessions.iter().filter(|session| session.counts.contains_key(&key));
    sessions.map(|session| session.name.as_str()).collect()
}

/// A client that has got the message only through a SUBSCRIBE. A failure of a single node can lose
/// the record of that.
fn late_receiver(sim: &Simulation, key: Key) -> Option<ClientId> {
    let seen = sim.history.lock();
    let mut sessions = seen.sessions.iter().filter(|it| it.retained.contains(&key));
    let late = sessions.find(|it| !receivers(&seen, key).contains(it.name.as_str()))?;
    (sim.scenario.nodes > 1 || !sim.may_fail()).then(|| ClientId::new(&late.name))
}

fn check_retained(key: Key, client: &ClientId, explanation: &Explanation) -> Result<(), String> {
    let mut own = explanation.recipients.iter().filter(|it| it.client_id == *client);
    let is_denied = match &explanation.absence {
        Some(absence) => !matches!(absence.cause, Cause::Retained | Cause::Unknown(_)),
        None => own.any(|it| it.outcome == Told::Offline),
    };
    match is_denied {
        true => Err(format!("{client} has received the retained {key:?}, but: {explanation:?}")),
        false => Ok(()),
    }
}

/// The history has what was acknowledged or delivered, and no duplicate that routing has skipped.
fn check_counts(sim: &Simulation, counts: &BTreeMap<Key, usize>) -> Result<(), String> {
    let seen = sim.history.lock();
    for (key, message) in &seen.messages {
        let is_delivered = !receivers(&seen, *key).is_empty();
        let is_stored = match message.qos {
            // A single node does not sync these.
            0 => is_delivered && (sim.scenario.nodes > 1 || !sim.may_fail()),
            _ => is_delivered || message.outcome == Outcome::Acknowledged,
        };
        let most = match message.qos {
            _ if message.outcome == Outcome::Refused => 0,
            1 => message.attempts.len().max(1),
            _ => 1,
        };
        let count = counts.get(key).copied().unwrap_or(0);
        if !(usize::from(is_stored)..=most).contains(&count) {
            return Err(format!("the history has {key:?} {count} times: {message:?}"));
        }
    }
    Ok(())
}

fn check_order(sim: &Simulation, keys: impl Iterator<Item = Key>) -> Result<(), String> {
    let (seen, mut last) = (sim.history.lock(), BTreeMap::new());
    for key in keys.filter(|key| key.0 < FIRST_WILL_PUBLISHER) {
        if let Some(previous) = last.insert(key.0, key)
            && seen.messages[&key].must_precede(&seen.messages[&previous], sim.scenario.nodes > 1)
        {
            return Err(format!("the history has {key:?} after {previous:?}"));
        }
    }
    Ok(())
}

fn check_explanation(sim: &Simulation, key: Key, explanation: &Explanation) -> Result<(), String> {
    let seen = sim.history.lock();
    let mut unlisted = receivers(&seen, key);
    let clients_leave = sim.scenario.faults.unreliable_clients;
    // A member that leaves without acknowledging a message returns it to its group.
    let may_have_returned = |name: &str| {
        clients_leave
            && matches(SHARED_TOPICS, &seen.messages[&key].topic)
            && seen.sessions.iter().any(|session| session.name == name && session.is_member())
    };
    for recipient in &explanation.recipients {
        let (name, told) = (recipient.client_id.as_str(), &recipient.outcome);
        let has_received = receivers(&seen, key).contains(name);
        let has_ended = seen.sessions.iter().any(|session| session.name == name && session.ended);
        let has_answered = |code| {
            seen.sessions.iter().any(|it| it.name == name && it.answers.contains(&(key, code)))
        };
        let is_possible = match told {
            Told::Acknowledged => has_received && has_answered(0),
            Told::Rejected(code) => has_answered(*code),
            Told::Sent => has_received || clients_leave,
            Told::Unacknowledged | Told::Dropped(DropReason::SessionEnded) => {
                has_ended || may_have_returned(name)
            }
            Told::Dropped(_) | Told::GivenTo(_) => !has_received || may_have_returned(name),
            Told::Offline => !has_received && clients_leave,
            // All queues are empty by now, and no client filters.
            Told::Waiting | Told::Backlogged | Told::NotRouted | Told::NoLocal | Told::Filtered => {
                false
            }
            Told::Unknown(_) => true,
        };
        if !is_possible {
            return Err(format!("{key:?} is {told:?} for {name}, received: {has_received}"));
        }
        unlisted.remove(name);
    }
    match unlisted.into_iter().find(|name| explanation.gap.is_none() && !may_have_returned(name)) {
        Some(name) => Err(format!("{name} has received {key:?}, but is not among its recipients")),
        None => Ok(()),
    }
}
