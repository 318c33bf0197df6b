//! Compares the answer about a period with what a client has seen, and with single answers.

use std::time::Duration;

use sluice_history::explain::{Deliveries, Explainer, Finding, Period, Status, Wanted};
use sluice_mqtt::ClientId;
use sluice_storage::PastMessage;
use tokio::time::Instant;

use crate::rng::Rng;
use crate::run::Simulation;
use crate::subscriber::key_of;

/// How many of the newest gaps are compared with single answers.
const SAMPLE: usize = 3;

/// `kept` is the whole history.
pub(crate) async fn check(
    sim: &Simulation,
    explainer: &Explainer,
    kept: &[PastMessage],
    rng: &mut Rng,
) -> Result<(), String> {
    let names = Vec::from_iter(sim.history.lock().sessions.iter().map(|it| it.name.clone()));
    let client = ClientId::new(&names[rng.below(names.len() as u64) as usize]);
    let last_ms = kept.iter().map(|it| it.message.batch().received_at_ms()).max();
    let (times, rewritten) = (0..=last_ms.unwrap_or(0), Default::default());
    let all = Wanted { topic: "#".into(), rewritten, publisher: None, period: times.clone() };
    let (period, deadline) =
        (Period { times, wanted: vec![all] }, Instant::now() + Duration::from_mins(10));
    let found = explainer.deliveries(&client, period, deadline).await;
    let Deliveries { counts, gaps, .. } = found.map_err(|error| error.to_string())?;

    let has_received = |past: &&PastMessage| {
        let Some(key) = key_of(past.message.view().payload) else { return true };
        let seen = sim.history.lock();
        seen.sessions.iter().any(|it| it.name == client.as_str() && it.counts.contains_key(&key))
    };
    let (total, received) = (kept.len() as u64, kept.iter().filter(has_received).count() as u64);
    if counts.total() != total || counts[Status::Acknowledged] + counts[Status::Rejected] > received
    {
        return Err(format!("{client} has received {received} of {total}, but: {counts:?}"));
    }
    for gap in gaps.iter().take(SAMPLE) {
        let first = kept.iter().find(|it| it.id == gap.first.id).ok_or("an unknown message")?;
        let single = explainer.message(first, Some(&client)).await;
        let single = Finding::of(&client, single.map_err(|error| error.to_string())?);
        if single.as_ref().map(Finding::status) != Some(gap.finding.status()) {
            return Err(format!("{client} has {gap:?}, but the single answer is {single:?}"));
        }
    }
    Ok(())
}
