//! Lists, tests, saves and deletes integrations, for administrators.

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use sluice_integrations::{
    Message, Outcome, Starts, Target, TargetRestrictions, decoded_paths, field_paths, is_source,
    secrets,
};
use sluice_payloads::{FieldNames, Payloads};
use sluice_session::{IntegrationSessions, Sessions};
use sluice_storage::{StorageError, TableStore};
use sluice_telemetry::clock;

use super::condition_change::describe_discards;
use super::dead_letters::DeadLetters;
use super::error::{IntegrationError, invalid};
use super::example::Example;
use super::old_values::StoredOldValues;
use super::settings::IntegrationSettings;
use super::source_positions::SourcePositions;
use super::store::{Integration, Store};
use super::supervisor::Supervisor;
use super::targets::Targets;
use super::unlisted::UnlistedLetters;
use super::validation::{Draft, ValidatedDraft, validate_among};

/// How long a connection test or the sending of an example message may take. It is longer than the
/// default timeouts of the targets, so that the administrator sees the target's own error, which
/// names the field and the reason.
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);
/// How far in the future the time of a rewind may be, because the caller's clock may be ahead.
const MAX_CLOCK_SKEW_MS: u64 = 60_000;

/// All integrations. Every node has their settings, but each integration runs on only one node.
pub struct Integrations {
    sessions: Arc<IntegrationSessions>,
    store: Arc<Store>,
    targets: Arc<Targets>,
    supervisor: Arc<Supervisor>,
    dead_letters: DeadLetters,
}

impl Integrations {
    /// Loads the stored integrations. Call this at startup, before any table row is written: a row
    /// that is written during the call could be missed.
    pub fn load(
        sessions: &Sessions,
        restrictions: TargetRestrictions,
        tables: Arc<dyn TableStore>,
        payloads: Option<Arc<Payloads>>,
        unlisted: Arc<UnlistedLetters>,
        positions: Arc<SourcePositions>,
        old_values: Arc<StoredOldValues>,
    ) -> Result<Arc<Self>, StorageError> {
        let store = Store::load_with(
            tables,
            Arc::clone(sessions.wanted_events()),
            sessions.integrations().erasures().clone(),
            unlisted,
        )?;
        let publisher = Arc::clone(sessions.publisher());
        let sessions = Arc::clone(sessions.integrations());
        let retained = Arc::clone(sessions.retained());
        let targets =
            Arc::new(Targets::new(restrictions, Arc::clone(&publisher), retained, payloads));
        let supervisor = Arc::new(Supervisor::new(
            Arc::clone(&sessions),
            publisher,
            Arc::clone(&store),
            Arc::clone(&targets),
            positions,
            old_values,
        ));
        let dead_letters =
            DeadLetters::new(Arc::clone(&sessions), Arc::clone(&store), Arc::clone(&targets));
        Ok(Arc::new(Self { sessions, store, targets, supervisor, dead_letters }))
    }

    pub fn supervisor(&self) -> &Arc<Supervisor> {
        &self.supervisor
    }

    pub fn dead_letters(&self) -> &DeadLetters {
        &self.dead_letters
    }

    /// The types of targets that this build supports.
    pub fn types() -> &'static [&'static str] {
        sluice_integrations::kinds()
    }

    /// All integrations, without secrets.
    pub fn all(&self) -> Vec<Integration> {
        self.store.all().iter().map(|stored| stored.integration.without_secrets()).collect()
    }

    pub fn get(&self, id: &str) -> Option<Integration> {
        self.store.get(id).map(|stored| stored.integration.without_secrets())
    }

    /// JSON pointers into the configuration, to the secrets that are set.
    pub fn secret_pointers(&self, id: &str) -> Vec<String> {
        let stored = self.store.get(id).map(|it| secrets(&it.integration.configuration));
        stored.unwrap_or_default().into_keys().collect()
    }

    /// Validates a draft as if the broker had the integrations in `all`. Returns it without secrets,
    /// and the pointers to its secrets, each with whether it differs from the stored one.
    pub fn dry_run(
        &self,
        draft: Draft,
        all: &[Integration],
    ) -> Result<(Integration, Vec<(String, bool)>), IntegrationError> {
        let new = self.validate_among(draft, all)?.integration;
        let old = self.store.get(&new.id).map(|it| secrets(&it.integration.configuration));
        let old = old.unwrap_or_default();
        let compare = |(pointer, secret)| {
            let differs = old.get(&pointer) != Some(&secret);
            (pointer, differs)
        };
        Ok((new.without_secrets(), secrets(&new.configuration).into_iter().map(compare).collect()))
    }

    /// Says how many waiting messages the draft's condition would discard, or returns `None` if
    /// saving the draft discards none.
    pub async fn discards(&self, draft: &Draft) -> Option<String> {
        let stored = self.store.get(draft.id.as_deref()?)?;
        let old = &stored.integration;
        let new = Integration { configuration: draft.configuration.clone(), ..old.clone() };
        describe_discards(&self.sessions, &self.targets, old, &new).await
    }

    /// Checks the settings and the connection to the target. Returns what would be sent for an
    /// example message, and a warning if the result is inconclusive, or if saving would discard
    /// messages.
    pub async fn check(
        &self,
        draft: Draft,
        example: Example,
    ) -> Result<(Value, Option<String>), IntegrationError> {
        let ValidatedDraft { integration, settings, target, .. } = self.validate(draft.clone())?;
        let payloads = self.targets.payloads_for(&integration);
        let message = example.into_message(&settings.filters, payloads).await?;
        let warnings = [check_target(&*target).await?, self.discards(&draft).await];
        let warning = warnings.into_iter().flatten().reduce(|a, b| format!("{a}; {b}"));
        Ok((target.preview(&message), self.with_field_warning(&integration, warning).await))
    }

    /// Adds a warning if an expression reads a field that none of the bound schemas has. It is no
    /// error, because the filters may include JSON, and a schema may change.
    pub async fn with_field_warning(
        &self,
        integration: &Integration,
        warning: Option<String>,
    ) -> Option<String> {
        let Some(payloads) = self.targets.payloads_for(integration) else { return warning };
        let Integration { r#type, configuration, .. } = integration.clone();
        let missing = tokio::task::spawn_blocking(move || {
            let filters = IntegrationSettings::read(&r#type, &configuration).ok()?.filters;
            let types = payloads.schemas().bound_types(&filters);
            let lacks = |fields: &FieldNames, path: &[Option<String>]| {
                (1..=path.len()).find_map(|end| fields.json_name(&path[..end]).err())
            };
            let in_payload = field_paths(&configuration).iter().find_map(|path| {
                types.iter().map(|fields| lacks(fields, path)).collect::<Option<Vec<_>>>()?.pop()
            });
            in_payload.or_else(|| {
                decoded_paths(&configuration).iter().find_map(|path| {
                    let (message_type, path) = path.split_first()?;
                    let fields = payloads.fields_of(message_type.as_deref()?);
                    fields.map_or_else(Some, |fields| lacks(&fields?, path))
                })
            })
        });
        let all = warning.into_iter().chain(missing.await.ok().flatten());
        all.reduce(|first, second| format!("{first}; {second}"))
    }

    /// Like [`Self::check`], without an example. The test can be slow, so it does not hold the lock
    /// that all integrations share.
    pub async fn test_connection(&self, draft: Draft) -> Result<Option<String>, IntegrationError> {
        let target = self.validate(draft)?.target;
        check_target(&*target).await
    }

    /// Sends an example message to the target, even while the integration is paused. Returns a
    /// preview of what was sent.
    pub async fn send_example(
        &self,
        id: &str,
        example: Example,
    ) -> Result<Value, IntegrationError> {
        let stored = self.store.get(id).ok_or(IntegrationError::NotFound)?;
        let integration = &stored.integration;
        let settings = IntegrationSettings::read(&integration.r#type, &integration.configuration)
            .map_err(IntegrationError::Invalid)?;
        if settings.filters.is_empty() {
            return Err(invalid(
                "topicFilters",
                "no filters are set, so this integration sends nothing",
            ));
        }
        let target = self.targets.open(integration)?;
        let payloads = self.targets.payloads_for(integration);
        let messages = [example.into_message(&settings.filters, payloads).await?];
        let sent = tokio::time::timeout(CHECK_TIMEOUT, target.deliver(&messages)).await;
        let sent = sent.map_err(|_| no_response())?;
        match sent.map_err(|error| invalid("clientConfiguration", error.message))?.pop() {
            Some(Outcome::Delivered) => Ok(target.preview(&messages[0])),
            Some(Outcome::Rejected(reason)) => Err(invalid("clientConfiguration", reason)),
            Some(Outcome::Skipped | Outcome::Outdated) | None => {
                let Message { topic, payload, .. } = &messages[0];
                let payload = String::from_utf8_lossy(payload);
                let reason = format!(
                    "nothing was sent, because the settings exclude the example message \
                     (topic {topic}, payload {payload})"
                );
                Err(invalid("condition", reason))
            }
        }
    }

    /// Saves an integration. From then on, its queue receives all messages that match its filters,
    /// and a source publishes all new records.
    pub async fn save(&self, draft: Draft) -> Result<Integration, IntegrationError> {
        let mut starts = Starts::new();
        if is_source(&draft.r#type) {
            starts = self.validate(draft.clone())?.target.find_starts().await;
        }
        let _guard = self.store.change_lock().lock().await;
        let ValidatedDraft { mut integration, settings, is_new, .. } = self.validate(draft)?;
        for (topic, start) in &mut starts {
            *start = integration.starts.remove(topic).unwrap_or_else(|| start.clone());
        }
        integration.starts = starts;
        if is_new {
            self.sessions.open(&integration.id).await?;
        }
        let row = Some(integration.row()?);
        self.sessions.set_filters(&integration.id, &settings.filters, row).await?;
        Ok(integration.without_secrets())
    }

    async fn change(
        &self,
        id: &str,
        change: impl FnOnce(&mut Integration),
    ) -> Result<Integration, IntegrationError> {
        let _guard = self.store.change_lock().lock().await;
        let stored = self.store.get(id).ok_or(IntegrationError::NotFound)?;
        let mut integration = stored.integration.clone();
        change(&mut integration);
        self.store.save(&integration).await?;
        Ok(integration.without_secrets())
    }

    /// Pauses or resumes an integration. While it is paused, its messages wait.
    pub async fn set_enabled(
        &self,
        id: &str,
        enabled: bool,
    ) -> Result<Integration, IntegrationError> {
        self.change(id, |integration| integration.set_enabled(enabled)).await
    }

    /// Restarts the integration, for example after its target was repaired. Saving it unchanged is
    /// enough, because each save creates a new revision.
    pub async fn restart(&self, id: &str) -> Result<Integration, IntegrationError> {
        self.change(id, |_| {}).await
    }

    /// Resends the messages that the broker has received since `since_ms`, if they are still
    /// stored.
    pub async fn rewind(&self, id: &str, since_ms: u64) -> Result<Integration, IntegrationError> {
        if since_ms > clock::wall_ms() + MAX_CLOCK_SKEW_MS {
            return Err(invalid("since", "cannot rewind to a time in the future"));
        }
        self.change(id, |integration| {
            // An earlier request may still be pending, and may go back further.
            let pending_ms = integration.rewind_to_ms.unwrap_or(since_ms);
            integration.rewind_to_ms = Some(pending_ms.min(since_ms));
        })
        .await
    }

    /// Deletes the integration with its queue and its dead letters.
    pub async fn delete(&self, id: &str) -> Result<Integration, IntegrationError> {
        let _guard = self.store.change_lock().lock().await;
        let stored = self.store.get(id).ok_or(IntegrationError::NotFound)?;
        self.store.delete(id).await?;
        self.sessions.remove(id).await;
        Ok(stored.integration.without_secrets())
    }

    fn validate(&self, draft: Draft) -> Result<ValidatedDraft, IntegrationError> {
        self.validate_among(draft, &self.all())
    }

    fn validate_among(
        &self,
        draft: Draft,
        all: &[Integration],
    ) -> Result<ValidatedDraft, IntegrationError> {
        validate_among(draft, all, &self.store, self.targets.restrictions())
    }
}

async fn check_target(target: &dyn Target) -> Result<Option<String>, IntegrationError> {
    match tokio::time::timeout(CHECK_TIMEOUT, target.check_with_warning()).await {
        Ok(checked) => checked.map_err(IntegrationError::Invalid),
        Err(_) => Err(no_response()),
    }
}

fn no_response() -> IntegrationError {
    invalid("clientConfiguration", "the target did not respond")
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;
    use sluice_session::testing::Node;

    use super::*;
    use crate::integrations::store::StoredIntegration;

    fn paused_draft(name: &str, url: &str) -> Draft {
        let target = json!({ "restEndpointUrl": url });
        Draft {
            id: None,
            name: name.into(),
            r#type: "HTTP".into(),
            enabled: false,
            configuration: json!({ "topicFilters": ["t"], "clientConfiguration": target }),
            additional_info: Value::Null,
        }
    }

    /// Saves a paused integration, and returns it.
    pub(in crate::integrations) async fn paused_integration(
        node: &Node,
    ) -> (Arc<Integrations>, Arc<StoredIntegration>) {
        let tables = node.memory.stores().tables;
        let integrations = Integrations::load(
            &node.sessions,
            Default::default(),
            tables,
            None,
            Arc::default(),
            Arc::default(),
            Arc::default(),
        );
        let integrations = integrations.expect("the table is empty");
        let draft = paused_draft("warehouse", "http://127.0.0.1:1/");
        let id = integrations.save(draft).await.expect("it is stored").id;
        let stored = integrations.store.get(&id).expect("it exists");
        (integrations, stored)
    }

    /// Credentials without a `type` are never sent. Saving rejects them, but earlier builds did
    /// not.
    #[tokio::test]
    async fn a_stored_integration_with_unused_credentials_still_runs() {
        let node = Node::new(1 << 20);
        let (integrations, stored) = paused_integration(&node).await;
        let mut integration = stored.integration.clone();
        integration.configuration["clientConfiguration"]["credentials"] =
            json!({ "username": "u" });
        assert!(integrations.targets.open(&integration).is_ok());
    }

    #[tokio::test]
    async fn a_connection_test_does_not_block_other_changes() {
        let node = Node::new(1 << 20);
        let (integrations, _) = paused_integration(&node).await;
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("http://{}/", silent.local_addr().expect("it is bound"));
        let mut test = std::pin::pin!(integrations.test_connection(paused_draft("slow", &url)));
        tokio::select! {
            result = &mut test => panic!("the connection test has ended early: {result:?}"),
            _ = silent.accept() => assert!(integrations.store.change_lock().try_lock().is_ok()),
        }
    }
}
