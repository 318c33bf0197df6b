//! In some runs, publishers use `o/N`, and a rule turns that into `c/N`.

use std::assert_matches;
use std::time::Duration;

use serde_json::json;
use sluice_history::explain::{Explainer, Wanted};
use sluice_rules::{Kind, checked_row};
use sluice_storage::{AppendOutcome, Durability, PastMessage, pending_append};
use tokio::time::sleep;

use crate::host::Host;
use crate::run::Simulation;

/// The topic that a publisher uses to reach `topic`.
pub(crate) fn original(sim: &Simulation, topic: &str) -> String {
    let rest = topic.strip_prefix("c/").filter(|_| sim.scenario.has_rewrites_and_rejections);
    rest.map_or_else(|| topic.to_owned(), |rest| format!("o/{rest}"))
}

/// Returns when all nodes apply the rule.
pub(crate) async fn add_rule(sim: &Simulation) {
    let rule = json!({
        "action": "publish", "source_topic": "o/+", "re": "^o/(.+)$", "dest_topic": "c/$1",
    });
    // The rule store would use another thread, and the run would not be reproducible.
    let row = checked_row(Kind::Rewrite, vec![rule]).expect("the rule is valid");
    let stores = sim.hosts.iter().find_map(Host::stores).expect("clients have connected");
    let (callback, mut pending) = pending_append();
    stores.tables.put(vec![row], Durability::Durable, callback, 0);
    assert_matches!(pending.outcome().await, AppendOutcome::Stored(_), "there are no faults yet");
    while sim.hosts.iter().filter_map(Host::sessions).any(|it| it.rules().publish_version() == 0) {
        sleep(Duration::from_millis(10)).await;
    }
}

/// Asks for a rewritten message by the topic that its publisher has used.
pub(crate) async fn check(
    sim: &Simulation,
    explainer: &Explainer,
    past: &PastMessage,
) -> Result<(), String> {
    let (batch, stored) = (past.message.batch(), past.message.view().topic);
    let (topic, time_ms) = (original(sim, stored), batch.received_at_ms());
    let sessions = sim.hosts.iter().find_map(Host::sessions).expect("a node runs");
    let wanted = Wanted {
        rewritten: sessions.rules().rewrites_until(u64::MAX).topics(&topic),
        topic,
        publisher: Some(batch.publisher().client_id.to_string()),
        period: time_ms..=u64::MAX,
    };
    let found = explainer.find(&wanted).await.map_err(|error| error.to_string())?;
    match found.message.is_some_and(|it| it.message.view().topic == stored) {
        true => Ok(()),
        false => Err(format!("{} is not found under {}", past.id, wanted.topic)),
    }
}
