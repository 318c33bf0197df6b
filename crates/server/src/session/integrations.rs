//! The sessions of integrations. An integration receives messages like a persistent APPLICATION
//! client that is always offline: routing stores them in its queue, and a worker reads them there.

use std::sync::Arc;

use sluice_mqtt::{
    ClientId, ProtocolVersion, QoS, RetainHandling, SubscriptionOptions, TopicFilter,
};
use sluice_routing::SubscriptionRow;
use sluice_storage::{
    AppendOutcome, Durability, DurableQueues, INTEGRATION_PREFIX, Publisher, QueueKey, QueueState,
    Row, StorageError, Table, pending_append,
};
use sluice_telemetry::clock;

use super::ownership;
use super::rows::{NEVER, SessionRow};
use super::sessions::Sessions;

/// The open queue of an integration.
#[derive(Clone, Debug)]
pub(crate) struct IntegrationQueue {
    pub(crate) key: QueueKey,
    pub(crate) incarnation: u64,
    pub(crate) state: QueueState,
    /// The identity under which the integration publishes the messages that it receives from its
    /// target (the external system).
    pub(crate) publisher: Publisher,
}

/// The subscription options of integrations. QoS 2 ensures that no message is downgraded. No Local
/// keeps messages that came from the target from being sent back to it.
const SUBSCRIPTION_OPTIONS: SubscriptionOptions = SubscriptionOptions {
    qos: QoS::ExactlyOnce,
    no_local: true,
    retain_as_published: true,
    retain_handling: RetainHandling::DoNotSend,
    subscription_id: None,
};

/// The client ID of an integration's session.
pub fn integration_client(id: &str) -> ClientId {
    ClientId::new(&format!("{INTEGRATION_PREFIX}{id}"))
}

fn unavailable() -> StorageError {
    StorageError::Unavailable("cannot store the integration's session".into())
}

impl Sessions {
    pub(crate) fn queues(&self) -> &Arc<dyn DurableQueues> {
        &self.context.queues
    }

    /// Waits while the dispatcher lags behind the log. Does not wait for a cluster overload to end,
    /// because a remote broker may drop messages while its bridge is paused. Cancel safe: yes.
    pub(crate) async fn wait_for_routing(&self) {
        self.context.wait_for_routing().await;
    }

    /// Whether this node runs the integration. In a cluster, exactly one node does.
    pub(crate) fn runs_integration(&self, id: &str) -> bool {
        let Some(directory) = &self.context.directory else { return true };
        let client_id = integration_client(id);
        directory.get(&client_id).is_some_and(|row| directory.owns(&client_id, &row))
    }

    /// The IDs of all integrations that have a session.
    pub(crate) fn integration_sessions(&self) -> Vec<String> {
        // Client IDs are sorted, so those of integrations form one range that starts at the prefix.
        let clients = super::registry::all_clients(|after, max| {
            self.clients_after(after.max(INTEGRATION_PREFIX), max)
        });
        let ids =
            clients.map_while(|id| Some(id.as_str().strip_prefix(INTEGRATION_PREFIX)?.into()));
        ids.collect()
    }

    /// The incarnation of the integration's session, or 0 if it has no session.
    pub(crate) fn integration_incarnation(&self, id: &str) -> u64 {
        let handle = self.context.session_handles.by_client(integration_client(id).as_str());
        handle.map_or(0, |handle| handle.snapshot().incarnation)
    }

    /// Opens the integration's queue on this node, and creates its session if necessary. In a
    /// cluster, this takes over the queue from the node that used it before.
    pub(crate) async fn open_integration(
        &self,
        id: &str,
    ) -> Result<IntegrationQueue, StorageError> {
        let client_id = integration_client(id);
        let mut locked = self.context.registry.lock(&client_id).await;
        // Reuse a claim that is still valid, because a new one can time out under high load.
        let is_claimed = locked.session().as_ref().is_some_and(|session| {
            let directory = self.context.directory.as_ref();
            directory.is_none_or(|directory| directory.holds_claim(&client_id, session.epoch))
        });
        if !is_claimed {
            let node = &self.context.node.0;
            let offline_since_ms = Some(clock::wall_ms());
            let clean_start = false;
            // The claim assigns the incarnation and the epoch, so both start as 0.
            let mut row =
                SessionRow::new(0, 0, node, ProtocolVersion::V5, NEVER, offline_since_ms, None)
                    .with_application(true)
                    .claiming(clean_start);
            // A cluster stores client details with each claim. For an integration, they are empty.
            row.client = self.context.is_cluster().then(Box::default);
            ownership::claim_offline(&self.context, &client_id, &mut locked, row)
                .await
                .map_err(|_| unavailable())?;
        }
        let session = locked.session().as_ref().ok_or_else(unavailable)?;
        let incarnation = session.incarnation;
        let epoch = session.epoch;
        let key = QueueKey::Application(client_id.clone());
        let state = self.context.queues.open_with_epoch(&key, incarnation, epoch).await?;
        let publisher = Publisher { client_id, incarnation, epoch };
        Ok(IntegrationQueue { key, incarnation, state, publisher })
    }

    /// Replaces the topic filters of an integration. Its queue must already exist, and receives all
    /// matching messages that are published after this function has returned. `definition` is the
    /// row with the integration's settings, if they have changed. It is stored atomically with the
    /// filters.
    pub(crate) async fn set_integration_filters(
        &self,
        id: &str,
        filters: &[TopicFilter],
        definition: Option<Row>,
    ) -> Result<(), StorageError> {
        let context = &self.context;
        let client_id = integration_client(id);
        let handle =
            context.session_handles.by_client(client_id.as_str()).ok_or_else(unavailable)?;
        let incarnation = handle.snapshot().incarnation;
        let current = context.subscriptions.filters(handle.id());
        let added = filters.iter().filter(|filter| !current.contains(filter)).map(|filter| {
            let row = SubscriptionRow { options: SUBSCRIPTION_OPTIONS, incarnation, since: None };
            let key = SubscriptionRow::key(&client_id, filter);
            Row { table: Table::Subscriptions, key, value: Some(row.encode()) }
        });
        let removed = current.iter().filter(|filter| !filters.contains(filter)).map(|filter| {
            match context.directory {
                Some(_) => SubscriptionRow::deletion(&client_id, filter, incarnation),
                None => {
                    let key = SubscriptionRow::key(&client_id, filter);
                    Row { table: Table::Subscriptions, key, value: None }
                }
            }
        });
        let rows: Vec<Row> = added.chain(removed).chain(definition).collect();
        if rows.is_empty() {
            return Ok(());
        }
        let (callback, mut pending) = pending_append();
        // In the log, these rows must not come between a retained PUBLISH and its table row.
        context.retained.with_exclusive_order_lock(|| {
            context.tables.put(rows, Durability::Durable, callback, 0);
        });
        match tokio::time::timeout(context.config.append_timeout, pending.outcome()).await {
            Ok(AppendOutcome::Stored(_)) => Ok(()),
            Ok(AppendOutcome::NotStored | AppendOutcome::InDoubt) | Err(_) => {
                Err(StorageError::Unavailable("the change could not be stored".into()))
            }
        }
    }

    /// Deletes the session of an integration, with its queue.
    pub(crate) async fn remove_integration(&self, id: &str) {
        // If this fails, the node deletes the session at its next start.
        self.remove_session(integration_client(id).as_str(), None).await.ok();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::{Value, json};
    use sluice_storage_testing::Faults;
    use tokio_util::sync::CancellationToken;

    use super::super::tests::Node;
    use super::*;
    use crate::integrations::{Draft, Integrations};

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
        let context = &node.sessions.context;
        let (sessions, tables) = (node.sessions.clone(), Arc::clone(&context.tables));
        let integrations = Integrations::load(sessions, Default::default(), tables);
        let integrations = integrations.expect("the table is empty");
        let id = integrations.save(draft(None, "first"), false).await.expect("it is stored").id;
        let handle =
            context.session_handles.by_client(integration_client(&id).as_str()).expect("a session");

        let (not_stored_per_mille, in_doubt_per_mille) = (300, 300);
        let faults = Faults { not_stored_per_mille, in_doubt_per_mille, ..Faults::default() };
        node.memory.set_faults(faults);
        for number in 0..50 {
            let result =
                integrations.save(draft(Some(id.clone()), &number.to_string()), false).await;
            let saved = integrations.get(&id).expect("it exists").configuration;
            let filters = context.subscriptions.filters(handle.id());
            let filters: Vec<&str> = filters.iter().map(TopicFilter::as_str).collect();
            assert_eq!(json!(filters), saved["topicFilters"], "after {result:?}");
        }
    }

    /// An integration is edited while it opens its queue, which can take seconds in a cluster. The
    /// test holds the session's lock to cause this delay.
    #[tokio::test(start_paused = true)]
    async fn a_starting_integration_does_not_restore_its_old_filters() {
        let node = Node::new(1 << 20);
        let context = &node.sessions.context;
        let (sessions, tables) = (node.sessions.clone(), Arc::clone(&context.tables));
        let integrations = Integrations::load(sessions, Default::default(), tables);
        let integrations = integrations.expect("the table is empty");
        let id = integrations.save(draft(None, "old"), false).await.expect("it is stored").id;
        let client_id = integration_client(&id);
        let locked = context.registry.lock(&client_id).await;
        let stop = CancellationToken::new();
        let edit = async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            // Keep the edited integration from starting, because that would repair the filters.
            stop.cancel();
            integrations.save(draft(Some(id.clone()), "new"), false).await.expect("it is stored");
            drop(locked);
        };
        tokio::join!(Arc::clone(&integrations).run(stop.clone()), edit);
        let handle = context.session_handles.by_client(client_id.as_str()).expect("a session");
        let filters = context.subscriptions.filters(handle.id());
        assert_eq!(filters.iter().map(TopicFilter::as_str).collect::<Vec<_>>(), ["new"]);
    }

    /// INT-2: a rewind resends the messages since a given time, so a later time means a shorter
    /// rewind. Nothing runs the integration here, so each rewind stays pending.
    #[tokio::test(start_paused = true)]
    async fn a_shorter_rewind_does_not_replace_a_pending_one() {
        let node = Node::new(1 << 20);
        let (sessions, tables) = (node.sessions.clone(), Arc::clone(&node.sessions.context.tables));
        let integrations = Integrations::load(sessions, Default::default(), tables);
        let integrations = integrations.expect("the table is empty");
        let id = integrations.save(draft(None, "#"), false).await.expect("it is stored").id;
        for (since_ms, expected) in [(2000, 2000), (3000, 2000), (1000, 1000)] {
            let saved = integrations.rewind(&id, since_ms).await.expect("it is stored");
            assert_eq!(json!(saved)["rewindToMs"], expected);
        }
    }
}
