//! Tests of how changes to an integration reach its session.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use sluice_mqtt::TopicFilter;
use sluice_session::integration_client;
use sluice_session::testing::Node;
use sluice_storage_testing::Faults;
use tokio_util::sync::CancellationToken;

use super::{Draft, Integrations};

fn load(node: &Node) -> Arc<Integrations> {
    let tables = node.memory.stores().tables;
    Integrations::load(
        &node.sessions,
        Default::default(),
        tables,
        None,
        Arc::default(),
        Arc::default(),
        Arc::default(),
    )
    .expect("the table is empty")
}

fn draft(id: Option<String>, filter: &str) -> Draft {
    let target = json!({ "restEndpointUrl": "http://127.0.0.1:1/" });
    Draft {
        id,
        name: "warehouse".into(),
        r#type: "HTTP".into(),
        enabled: false,
        configuration: json!({ "topicFilters": [filter], "clientConfiguration": target }),
        additional_info: Value::Null,
    }
}

#[tokio::test(start_paused = true)]
async fn subscriptions_match_the_saved_filters_even_if_storage_fails() {
    let node = Node::new(1 << 20);
    let integrations = load(&node);
    let id = integrations.save(draft(None, "first")).await.expect("it is stored").id;

    let (not_stored_per_mille, in_doubt_per_mille) = (300, 300);
    let faults = Faults { not_stored_per_mille, in_doubt_per_mille, ..Faults::default() };
    node.memory.set_faults(faults);
    for number in 0..50 {
        let result = integrations.save(draft(Some(id.clone()), &number.to_string())).await;
        let saved = integrations.get(&id).expect("it exists").configuration;
        let filters = node.filters(&integration_client(&id));
        let filters: Vec<&str> = filters.iter().map(TopicFilter::as_str).collect();
        assert_eq!(json!(filters), saved["topicFilters"], "after {result:?}");
    }
}

/// An integration is edited while it opens its queue, which can take seconds in a cluster. The
/// test holds the session's lock to cause this delay.
#[tokio::test(start_paused = true)]
async fn a_starting_integration_does_not_restore_its_old_filters() {
    let node = Node::new(1 << 20);
    let integrations = load(&node);
    let id = integrations.save(draft(None, "old")).await.expect("it is stored").id;
    let client_id = integration_client(&id);
    let locked = node.lock_session(&client_id).await;
    let stop = CancellationToken::new();
    let edit = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        // Keep the edited integration from starting, because that would repair the filters.
        stop.cancel();
        integrations.save(draft(Some(id.clone()), "new")).await.expect("it is stored");
        drop(locked);
    };
    tokio::join!(Arc::clone(integrations.supervisor()).run(stop.clone()), edit);
    let filters = node.filters(&client_id);
    assert_eq!(filters.iter().map(TopicFilter::as_str).collect::<Vec<_>>(), ["new"]);
}

/// INT-2: a rewind resends the messages since a given time, so a later time means a shorter
/// rewind. Nothing runs the integration here, so each rewind stays pending.
#[tokio::test(start_paused = true)]
async fn a_shorter_rewind_does_not_replace_a_pending_one() {
    let node = Node::new(1 << 20);
    let integrations = load(&node);
    let id = integrations.save(draft(None, "#")).await.expect("it is stored").id;
    for (since_ms, expected) in [(2000, 2000), (3000, 2000), (1000, 1000)] {
        let saved = integrations.rewind(&id, since_ms).await.expect("it is stored");
        assert_eq!(json!(saved)["rewindToMs"], expected);
    }
}
