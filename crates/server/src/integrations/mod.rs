//! Integrations send messages to other systems, called *targets*.
//!
//! An integration is a subscriber with a durable queue, like a persistent APPLICATION client
//! (docs/decisions/025). Its [`worker`] reads the queue, and advances the queue position only when
//! the target has confirmed the messages. Because of the queue, publishers never wait for a target.
//! After a crash, messages may be sent again. The queue drops unsent messages only if it exceeds
//! its retention limits. A message that the target rejects is set aside as a *dead letter*.
//!
//! In a cluster, an integration runs on the node that owns its session.

mod example;
mod inbox;
mod settings;
mod status;
mod store;
mod trend;
mod worker;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;
pub use sluice_integrations::hide_private_settings;
use sluice_integrations::{
    ExclusiveResource, FieldError, Message, Outcome, Target, TargetRestrictions, hide_secrets,
    keep_secrets,
};
use sluice_storage::{IntegrationProgress, Position, StorageError, TableStore};
use sluice_telemetry::metrics::{IntegrationMetrics, observe_integrations};
use sluice_telemetry::{clock, task};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub use self::example::Example;
use self::inbox::SessionInbox;
use self::settings::IntegrationSettings;
use self::status::SharedStatus;
pub use self::status::{IntegrationState, ReceiveFailure, StatusView};
pub use self::store::{DeadLetter, Integration};
use self::store::{Store, StoredIntegration};
use self::worker::{IntegrationSender, Worker, to_target_message};
use crate::session::{IntegrationQueue, Sessions};

/// How often to check which integrations this node runs.
const OWNERSHIP_INTERVAL: Duration = Duration::from_secs(1);
/// How often to apply the retention limits of a queue.
const RETENTION_INTERVAL: Duration = Duration::from_secs(5);
/// The delay before restarting an integration that has failed, for example because storage was
/// unavailable.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// After each panic, the restart delay doubles, up to this maximum. The delay is reset to
/// [`RESTART_DELAY`] if the integration ran for longer than this maximum before it panicked.
const PANIC_DELAY_MAX: Duration = Duration::from_secs(30);
/// How long to wait for requests in progress when an integration stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection test or the sending of an example message may take. It is longer than the
/// default timeouts of the targets, so that the administrator sees the target's own error, which
/// names the field and the reason.
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);
/// How far in the future the time of a rewind may be, because the caller's clock may be ahead.
const MAX_CLOCK_SKEW_MS: u64 = 60_000;
const MAX_NAME_CHARS: usize = 255;
/// Limited because each integration has its own metrics and reads its own queue.
const MAX_INTEGRATIONS: usize = 100;

/// An integration that an administrator wants to save or check.
#[derive(Clone, Debug)]
pub struct Draft {
    /// `None` if the integration is new.
    pub id: Option<String>,
    pub name: String,
    pub r#type: String,
    pub enabled: bool,
    pub configuration: Value,
    pub additional_info: Value,
}

#[derive(Debug, thiserror::Error)]
pub enum IntegrationError {
    #[error("{}", describe(.0))]
    Invalid(Vec<FieldError>),
    #[error("integration not found")]
    NotFound,
    #[error("{0}")]
    Storage(#[from] StorageError),
}

fn describe(errors: &[FieldError]) -> String {
    let texts = errors.iter().map(|error| format!("{}: {}", error.field, error.reason));
    texts.collect::<Vec<_>>().join("; ")
}

fn invalid(field: &str, reason: impl Into<String>) -> IntegrationError {
    let error = FieldError { field: field.to_owned(), reason: reason.into() };
    IntegrationError::Invalid(vec![error])
}

/// All integrations. Every node has their settings, but each integration runs on only one node.
pub struct Integrations {
    sessions: Sessions,
    restrictions: TargetRestrictions,
    store: Arc<Store>,
    /// The status of each integration that runs on this node.
    statuses: Mutex<HashMap<String, Arc<SharedStatus>>>,
    targets: Mutex<HashMap<String, OpenTarget>>,
    /// Serializes the changes that this node makes to integrations.
    change_lock: tokio::sync::Mutex<()>,
}

/// A target that the running integration shares with the API requests that send an example message
/// or resend dead letters. The target closes when its last user drops it.
struct OpenTarget {
    r#type: String,
    configuration: Value,
    target: Weak<dyn Target>,
}

/// The source of the *lag*, which is the age of the oldest unsent message.
#[derive(Clone, Copy)]
enum LagSource {
    /// The worker reports the lag.
    Worker,
    /// No worker is running, so the message must be read from the queue.
    Queue,
}

/// An integration that runs on this node, or is stopping.
struct RunningIntegration {
    /// The revision of the settings that it was started with.
    revision: Position,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl RunningIntegration {
    /// Starts `run` when `previous` has ended. Two workers must never overlap, because the old one
    /// would advance the queue position again after [`Integrations::rewind`] has moved it back.
    /// [`STOP_TIMEOUT`] therefore limits only `run`, not the wait for `previous`.
    fn start(
        revision: Position,
        stop: CancellationToken,
        previous: Option<Self>,
        run: impl Future<Output = ()> + Send + 'static,
    ) -> Self {
        let stopping = stop.clone();
        let timeout = async move {
            stopping.cancelled().await;
            tokio::time::sleep(STOP_TIMEOUT).await;
        };
        let task = task::spawn("integration", async move {
            if let Some(previous) = previous {
                previous.stop().await;
            }
            tokio::select! {
                () = run => {}
                () = timeout => {}
            }
        });
        Self { revision, stop, task }
    }

    /// Tells the integration to stop, without waiting. The returned value's task waits until the
    /// integration has stopped, and then runs `cleanup` for at most [`STOP_TIMEOUT`].
    fn begin_stop(self, cleanup: impl Future<Output = ()> + Send + 'static) -> Self {
        self.stop.cancel();
        Self::start(self.revision, self.stop.clone(), Some(self), cleanup)
    }

    fn is_stopping(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Stops the integration. Requests in progress get [`STOP_TIMEOUT`] to finish.
    async fn stop(self) {
        self.stop.cancel();
        drop(self.task.await);
    }
}

impl Integrations {
    /// Loads the stored integrations. Call this at startup, before any table row is written: a row
    /// that is written during the call could be missed.
    pub fn load(
        sessions: Sessions,
        restrictions: TargetRestrictions,
        tables: Arc<dyn TableStore>,
    ) -> Result<Arc<Self>, StorageError> {
        let store = Store::load(tables)?;
        Ok(Arc::new(Self {
            sessions,
            restrictions,
            store,
            statuses: Mutex::default(),
            targets: Mutex::default(),
            change_lock: tokio::sync::Mutex::default(),
        }))
    }

    // === running ===

    /// Runs the integrations of this node until `stop` is cancelled.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        let weak = Arc::downgrade(&self);
        observe_integrations(move || weak.upgrade().map_or_else(Vec::new, |this| this.metrics()));
        let mut changed = self.store.changed.subscribe();
        self.remove_deleted().await;
        let mut running = HashMap::new();
        while !stop.is_cancelled() {
            changed.mark_unchanged();
            self.start_and_stop(&mut running);
            tokio::select! {
                _ = changed.changed() => {}
                () = tokio::time::sleep(OWNERSHIP_INTERVAL) => {}
                () = stop.cancelled() => {}
            }
        }
        let stopping: Vec<_> = running
            .into_values()
            .map(|integration| task::spawn("integration", integration.stop()))
            .collect();
        for handle in stopping {
            drop(handle.await);
        }
    }

    /// Removes the dead letters and sessions that deleted integrations have left behind, for
    /// example because the node stopped during the deletion.
    async fn remove_deleted(&self) {
        self.delete_orphaned_dead_letters().await;
        for id in self.sessions.integration_sessions() {
            if self.store.get(&id).is_none() && self.sessions.runs_integration(&id) {
                self.sessions.remove_integration(&id).await;
            }
        }
    }

    /// Deletes the dead letters of deleted integrations. A deleted integration can still store dead
    /// letters until its worker has stopped.
    async fn delete_orphaned_dead_letters(&self) {
        if let Err(error) = self.store.delete_orphans().await {
            tracing::warn!(%error, "cannot delete dead letters; will retry at the next start");
        }
    }

    /// Starts, restarts and stops integrations, so that `running` matches the stored integrations
    /// that this node owns. A stopping integration stays in `running` until it has ended, so that
    /// its next worker and a shutdown can wait for it.
    fn start_and_stop(self: &Arc<Self>, running: &mut HashMap<String, RunningIntegration>) {
        let mut wanted = self.store.all();
        wanted.retain(|stored| self.sessions.runs_integration(&stored.integration.id));
        let is_wanted = |id: &str| wanted.iter().any(|stored| stored.integration.id == id);
        running.retain(|_, current| !(current.is_stopping() && current.task.is_finished()));
        let to_stop: Vec<_> =
            running.extract_if(|id, current| !is_wanted(id) && !current.is_stopping()).collect();
        for (id, unwanted) in to_stop {
            self.statuses.lock().remove(&id);
            let this = Arc::clone(self);
            let cleanup = async move { this.delete_orphaned_dead_letters().await };
            running.insert(id, unwanted.begin_stop(cleanup));
        }
        for stored in wanted {
            let id = stored.integration.id.clone();
            if let Some(current) = running.get(&id)
                && current.revision == stored.revision
                && !current.is_stopping()
            {
                continue;
            }
            let previous = running.remove(&id);
            let revision = stored.revision;
            let stop = CancellationToken::new();
            let status = Arc::clone(self.statuses.lock().entry(id.clone()).or_default());
            let run = Arc::clone(self).run_one(stored, status, stop.clone());
            running.insert(id, RunningIntegration::start(revision, stop, previous, run));
        }
    }

    /// Runs one integration until `stop` is cancelled. Restarts it after a failure.
    async fn run_one(
        self: Arc<Self>,
        stored: Arc<StoredIntegration>,
        status: Arc<SharedStatus>,
        stop: CancellationToken,
    ) {
        let attempt = || self.try_run(&stored, &status, &stop);
        restart_on_failure(&stored.integration.name, &status, &stop, attempt).await;
    }

    async fn try_run(
        &self,
        stored: &StoredIntegration,
        status: &Arc<SharedStatus>,
        stop: &CancellationToken,
    ) -> Result<(), IntegrationError> {
        let integration = &stored.integration;
        let id = integration.id.as_str();
        let settings = IntegrationSettings::read(&integration.r#type, &integration.configuration)
            .map_err(IntegrationError::Invalid)?;
        let queue = self.sessions.open_integration(id).await?;
        {
            // The integration may have been changed or deleted while its queue was being opened.
            // Its old filters would then replace the new ones, and the queue would miss messages.
            let _guard = self.change_lock.lock().await;
            if !self.is_current(stored) {
                return Ok(());
            }
            self.sessions.set_integration_filters(id, &settings.filters, None).await?;
        }
        status.set_filters(&settings.filters);
        if let Some(since_ms) = integration.rewind_to_ms {
            // A rewind enlarges the backlog at once, which would distort its estimated growth rate.
            status.reset_trend();
            return self.rewind_queue(stored, &queue, since_ms).await;
        }
        // Apply the limits first, so that they are enforced even if the target cannot be opened.
        let position =
            self.apply_retention(&queue, &settings, status, LagSource::Queue).await?.position;
        if !integration.enabled {
            status.set_state(IntegrationState::Paused);
            let retention = self.retention_loop(&queue, &settings, status, LagSource::Queue);
            tokio::select! {
                failed = retention => return failed,
                () = stop.cancelled() => return Ok(()),
            }
        }
        let target = self.open_target(integration)?;
        target.recover().await;
        let inbox = SessionInbox::new(&self.sessions, &queue, status);
        let sender = IntegrationSender {
            id: Arc::from(id),
            target: Arc::clone(&target),
            store: Arc::clone(&self.store),
            status: Arc::clone(status),
            stop: stop.clone(),
        };
        status.clear_receive_failure();
        status.set_state(IntegrationState::Running);
        let queues = Arc::clone(self.sessions.queues());
        let max_bytes = self.sessions.integration_buffer_bytes();
        let worker =
            Worker::new(sender, settings.clone(), queues, queue.clone(), position, max_bytes);
        tokio::select! {
            failed = self.retention_loop(&queue, &settings, status, LagSource::Worker) => failed,
            ended = worker.run() => Ok(ended?),
            never = inbox.run(&*target, &integration.removed_receive_filters) => match never {},
        }
    }

    fn is_current(&self, stored: &StoredIntegration) -> bool {
        let latest = self.store.get(&stored.integration.id);
        latest.is_some_and(|latest| latest.revision == stored.revision)
    }

    /// Returns the target if it is already open with the same settings, and opens it otherwise. Two
    /// instances of a target would conflict: for example, only one can write to a folder, or
    /// connect with the client ID of an MQTT bridge.
    fn open_target(&self, integration: &Integration) -> Result<Arc<dyn Target>, IntegrationError> {
        let Integration { id, r#type, configuration, .. } = integration;
        let mut targets = self.targets.lock();
        let is_same =
            |open: &&OpenTarget| open.r#type == *r#type && open.configuration == *configuration;
        let open = targets.get(id).filter(is_same).and_then(|open| open.target.upgrade());
        if let Some(target) = open {
            return Ok(target);
        }
        let target = sluice_integrations::open_stored(r#type, configuration, &self.restrictions);
        let target = target.map_err(IntegrationError::Invalid)?;
        targets.retain(|_, open| open.target.strong_count() > 0);
        let open = OpenTarget {
            r#type: r#type.clone(),
            configuration: configuration.clone(),
            target: Arc::downgrade(&target),
        };
        targets.insert(id.clone(), open);
        Ok(target)
    }

    /// Rewinds the queue position, and then saves the integration without `rewind_to_ms`. Saving
    /// restarts the integration.
    async fn rewind_queue(
        &self,
        stored: &StoredIntegration,
        queue: &IntegrationQueue,
        since_ms: u64,
    ) -> Result<(), IntegrationError> {
        let queues = self.sessions.queues();
        let key = &queue.key;
        let incarnation = queue.incarnation;
        let first_seq = queues.find_by_time(key, incarnation, since_ms).await?;
        // Never move the position forward, which would skip unsent messages. `sent_below` is the
        // current position, and can be 0 although sequence numbers start at 1.
        queues.set_position(key, incarnation, first_seq.min(queue.state.sent_below.max(1)));
        // Clear `rewind_to_ms` only after the position is durable, so that a crash cannot lose the
        // rewind.
        queues.flush_position(key, incarnation).await?;
        let _guard = self.change_lock.lock().await;
        if self.is_current(stored) {
            let integration = Integration { rewind_to_ms: None, ..stored.integration.clone() };
            self.store.save(&integration).await?;
        }
        Ok(())
    }

    /// Periodically applies the queue's retention limits. Returns only if that fails.
    async fn retention_loop(
        &self,
        queue: &IntegrationQueue,
        settings: &IntegrationSettings,
        status: &SharedStatus,
        lag_source: LagSource,
    ) -> Result<(), IntegrationError> {
        loop {
            self.apply_retention(queue, settings, status, lag_source).await?;
            tokio::time::sleep(RETENTION_INTERVAL).await;
        }
    }

    /// Applies the queue's retention limits, and updates the status.
    async fn apply_retention(
        &self,
        queue: &IntegrationQueue,
        settings: &IntegrationSettings,
        status: &SharedStatus,
        lag_source: LagSource,
    ) -> Result<IntegrationProgress, IntegrationError> {
        let queues = self.sessions.queues();
        let key = &queue.key;
        let incarnation = queue.incarnation;
        let progress = queues.apply_retention(key, incarnation, settings.retention).await?;
        status.set_progress(progress);
        status.set_unsent(&**queues, queue, progress.position..progress.next_seq);
        if matches!(lag_source, LagSource::Queue) {
            let last_sent = progress.position.max(1) - 1;
            // Read one message. `read` returns it even though it exceeds the limit of one byte.
            let oldest = queues.read(key, incarnation, last_sent, 1, 1).await?.messages.pop();
            status.set_oldest(oldest.map(|oldest| oldest.message.batch().received_at_ms()));
        }
        status.sample_backlog(settings);
        Ok(progress)
    }

    fn metrics(&self) -> Vec<IntegrationMetrics> {
        let metrics_of = |stored: &Arc<StoredIntegration>| {
            let status = self.status(&stored.integration.id)?;
            Some(IntegrationMetrics {
                name: stored.integration.name.clone(),
                sent: status.sent,
                skipped: status.skipped,
                rejected: status.rejected,
                lost: status.lost,
                retries: status.retries,
                lag_messages: status.lag_messages,
                lag_seconds: status.lag_ms as f64 / 1000.0,
            })
        };
        self.store.all().iter().filter_map(metrics_of).collect()
    }

    // === administration ===

    /// The types of targets that this build supports.
    pub fn types() -> &'static [&'static str] {
        sluice_integrations::kinds()
    }

    /// All integrations, without secrets.
    pub fn all(&self) -> Vec<Integration> {
        self.store.all().iter().map(|stored| without_secrets(&stored.integration)).collect()
    }

    pub fn get(&self, id: &str) -> Option<Integration> {
        self.store.get(id).map(|stored| without_secrets(&stored.integration))
    }

    /// The [`StatusView`] of each integration that runs on this node. The node reports these to the
    /// rest of the cluster.
    pub fn statuses(&self) -> BTreeMap<String, Value> {
        let ids: Vec<String> = self.statuses.lock().keys().cloned().collect();
        let status = |id: String| Some((id.clone(), serde_json::to_value(self.status(&id)?).ok()?));
        ids.into_iter().filter_map(status).collect()
    }

    /// Returns `None` if the integration does not run on this node, or has not started yet.
    pub fn status(&self, id: &str) -> Option<StatusView> {
        let stored = self.store.get(id)?;
        let Integration { r#type, configuration, .. } = &stored.integration;
        let settings = IntegrationSettings::read(r#type, configuration).ok()?;
        let status = self.statuses.lock().get(id).cloned()?;
        status.view(&settings)
    }

    pub fn dead_letter_count(&self, id: &str) -> usize {
        self.store.dead_letter_count(id)
    }

    pub fn dead_letters(&self, id: &str) -> Vec<Arc<DeadLetter>> {
        self.store.dead_letters(id)
    }

    /// Validates the draft and creates its target, without connecting to it.
    fn validate(&self, draft: Draft) -> Result<ValidatedDraft, IntegrationError> {
        let existing =
            draft.id.as_deref().map(|id| self.store.get(id).ok_or(IntegrationError::NotFound));
        let existing = existing.transpose()?;
        let mut errors = Vec::new();
        let name = draft.name.trim();
        let is_taken = |other: &Arc<StoredIntegration>| {
            other.integration.name == name && Some(&other.integration.id) != draft.id.as_ref()
        };
        let reason = match name.chars().count() {
            1..=MAX_NAME_CHARS if self.store.all().iter().any(is_taken) => {
                Some("another integration has this name".to_owned())
            }
            1..=MAX_NAME_CHARS => None,
            _ => Some(format!("expected 1 to {MAX_NAME_CHARS} characters")),
        };
        errors.extend(reason.map(|reason| FieldError { field: "name".into(), reason }));
        if existing.is_none() && self.store.all().len() >= MAX_INTEGRATIONS {
            let reason = format!("there are already {MAX_INTEGRATIONS} integrations");
            errors.push(FieldError { field: "id".into(), reason });
        }
        errors.extend(self.conflict(&draft));
        let mut configuration = draft.configuration;
        if let Some(existing) = &existing
            && existing.integration.r#type == draft.r#type
        {
            keep_secrets(&mut configuration, &existing.integration.configuration)
                .map_err(IntegrationError::Invalid)?;
        }
        let settings = IntegrationSettings::read(&draft.r#type, &configuration)
            .map_err(|new_errors| errors.extend(new_errors))
            .ok();
        errors.extend(IntegrationSettings::unknown_keys(&configuration));
        let target = sluice_integrations::open(&draft.r#type, &configuration, &self.restrictions);
        let target = target.map_err(|new_errors| errors.extend(new_errors)).ok();
        let (Some(settings), Some(target), true) = (settings, target, errors.is_empty()) else {
            return Err(IntegrationError::Invalid(errors));
        };
        let previous = existing.as_ref().map(|existing| &existing.integration);
        let mut integration = Integration {
            id: previous.map_or_else(new_id, |previous| previous.id.clone()),
            created_time: previous.map_or_else(clock::wall_ms, |previous| previous.created_time),
            name: name.to_owned(),
            r#type: draft.r#type,
            enabled: previous.is_none_or(|previous| previous.enabled),
            disconnected_time: previous.map_or(0, |previous| previous.disconnected_time),
            removed_receive_filters: previous
                .map_or_else(Vec::new, |previous| previous.removed_filters_after(&configuration)),
            configuration,
            additional_info: draft.additional_info,
            rewind_to_ms: previous.and_then(|previous| previous.rewind_to_ms),
        };
        integration.set_enabled(draft.enabled);
        Ok(ValidatedDraft { integration, settings, target, is_new: existing.is_none() })
    }

    /// Returns an error if another integration already uses the draft's folder or MQTT client ID.
    fn conflict(&self, draft: &Draft) -> Option<FieldError> {
        let needed = ExclusiveResource::of(&draft.r#type, &draft.configuration);
        let mut others =
            self.all().into_iter().filter(|other| Some(&other.id) != draft.id.as_ref());
        others.find_map(|other| {
            let used = ExclusiveResource::of(&other.r#type, &other.configuration);
            let resource = needed.iter().find(|resource| used.contains(resource))?;
            let reason = format!("already used by the integration {}", other.name);
            Some(FieldError { field: resource.field.into(), reason })
        })
    }

    /// Checks the settings and the connection to the target. Returns what would be sent for an
    /// example message.
    pub async fn check(&self, draft: Draft, example: Example) -> Result<Value, IntegrationError> {
        let ValidatedDraft { settings, target, .. } = self.validate(draft)?;
        let message = example.into_message(&settings.filters)?;
        check_target(&*target).await?;
        Ok(target.preview(&message))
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
        let target = self.open_target(integration)?;
        let messages = [example.into_message(&settings.filters)?];
        let sent = tokio::time::timeout(CHECK_TIMEOUT, target.deliver(&messages)).await;
        let sent = sent.map_err(|_| no_response())?;
        match sent.map_err(|error| invalid("clientConfiguration", error.message))?.pop() {
            Some(Outcome::Delivered) => Ok(target.preview(&messages[0])),
            Some(Outcome::Rejected(reason)) => Err(invalid("clientConfiguration", reason)),
            Some(Outcome::Skipped) | None => {
                let Message { topic, payload, .. } = &messages[0];
                let payload = String::from_utf8_lossy(payload);
                let reason = format!(
                    "nothing was sent, because the condition excludes the example message \
                     (topic {topic}, payload {payload})"
                );
                Err(invalid("condition", reason))
            }
        }
    }

    /// Saves an integration. From then on, its queue receives all messages that match its filters.
    /// If `test_connection` is set, fails when the target cannot be reached.
    pub async fn save(
        &self,
        draft: Draft,
        test_connection: bool,
    ) -> Result<Integration, IntegrationError> {
        // The test can be slow, so it must not hold the lock that all integrations share.
        if test_connection {
            let target = self.validate(draft.clone())?.target;
            check_target(&*target).await?;
        }
        let _guard = self.change_lock.lock().await;
        // Validate under the lock, because the integrations may have changed during the test.
        let ValidatedDraft { integration, settings, is_new, .. } = self.validate(draft)?;
        if is_new {
            self.sessions.open_integration(&integration.id).await?;
        }
        let row = Some(integration.row()?);
        self.sessions.set_integration_filters(&integration.id, &settings.filters, row).await?;
        Ok(without_secrets(&integration))
    }

    async fn change(
        &self,
        id: &str,
        change: impl FnOnce(&mut Integration),
    ) -> Result<Integration, IntegrationError> {
        let _guard = self.change_lock.lock().await;
        let stored = self.store.get(id).ok_or(IntegrationError::NotFound)?;
        let mut integration = stored.integration.clone();
        change(&mut integration);
        self.store.save(&integration).await?;
        Ok(without_secrets(&integration))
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
        let _guard = self.change_lock.lock().await;
        let stored = self.store.get(id).ok_or(IntegrationError::NotFound)?;
        self.store.delete(id).await?;
        self.sessions.remove_integration(id).await;
        Ok(without_secrets(&stored.integration))
    }

    /// Resends the dead letters with these numbers, or all of them if `numbers` is `None`.
    /// Deletes those that are delivered or skipped, and returns their count. Stores the new reason
    /// for those that are rejected again.
    pub async fn send_dead_letters(
        &self,
        id: &str,
        numbers: Option<&[u64]>,
    ) -> Result<usize, IntegrationError> {
        let stored = self.store.get(id).ok_or(IntegrationError::NotFound)?;
        let integration = &stored.integration;
        let settings = IntegrationSettings::read(&integration.r#type, &integration.configuration)
            .map_err(IntegrationError::Invalid)?;
        let target = self.open_target(integration)?;
        let mut letters = self.store.dead_letters(id);
        letters.retain(|letter| numbers.is_none_or(|numbers| numbers.contains(&letter.number)));
        let incarnation = self.sessions.integration_incarnation(id);
        let convert = |letter: &Arc<DeadLetter>| {
            to_target_message(incarnation, letter.queue_seq(), &letter.message)
        };
        let messages: Vec<Message> = letters.iter().map(convert).collect();
        let (mut start, mut deleted) = (0, 0);
        while start < messages.len() {
            let end = start + settings.batch_len(messages[start..].iter().map(worker::size));
            let (outcomes, error) = match target.deliver(&messages[start..end]).await {
                Ok(outcomes) => (outcomes.into_iter().map(Some).collect(), None),
                Err(error) => (error.outcomes, Some(error.message)),
            };
            deleted += self.update_dead_letters(id, &letters[start..end], outcomes).await?;
            if let Some(error) = error {
                let total = letters.len();
                let reason = format!("stopped after {deleted} of {total} dead letters: {error}");
                return Err(invalid("clientConfiguration", reason));
            }
            start = end;
        }
        Ok(deleted)
    }

    /// Stores the outcomes of resent dead letters. Returns how many of them it has deleted.
    async fn update_dead_letters(
        &self,
        id: &str,
        letters: &[Arc<DeadLetter>],
        outcomes: Vec<Option<Outcome>>,
    ) -> Result<usize, IntegrationError> {
        let is_done = |(_, outcome): &(&Arc<DeadLetter>, &Option<Outcome>)| match outcome {
            Some(Outcome::Delivered | Outcome::Skipped) => true,
            Some(Outcome::Rejected(_)) | None => false,
        };
        let done = letters.iter().zip(&outcomes).filter(is_done);
        let done: Vec<u64> = done.map(|(letter, _)| letter.number).collect();
        if !done.is_empty() {
            self.store.delete_dead_letters(id, &done).await?;
        }
        let mut rejected = Vec::new();
        // Do not bring back a letter that was deleted during the request.
        let remaining: HashSet<u64> =
            self.store.dead_letters(id).iter().map(|letter| letter.number).collect();
        for (letter, outcome) in letters.iter().zip(outcomes) {
            if let Some(Outcome::Rejected(reason)) = outcome
                && reason != letter.reason
                && remaining.contains(&letter.number)
            {
                // Keep `failed_ms`, because it determines the order in which letters are resent.
                rejected.push(DeadLetter { reason, ..DeadLetter::clone(letter) });
            }
        }
        if !rejected.is_empty() {
            self.store.add_dead_letters(id, &rejected).await?;
        }
        Ok(done.len())
    }

    /// Deletes the dead letters with these numbers, or all of them if `numbers` is `None`.
    pub async fn delete_dead_letters(
        &self,
        id: &str,
        numbers: Option<&[u64]>,
    ) -> Result<usize, IntegrationError> {
        self.store.get(id).ok_or(IntegrationError::NotFound)?;
        let mut to_delete: Vec<u64> =
            self.store.dead_letters(id).iter().map(|letter| letter.number).collect();
        to_delete.retain(|number| numbers.is_none_or(|numbers| numbers.contains(number)));
        if !to_delete.is_empty() {
            self.store.delete_dead_letters(id, &to_delete).await?;
        }
        Ok(to_delete.len())
    }
}

/// Repeats `attempt` until it succeeds or `stop` is cancelled, and shows its failures in `status`.
async fn restart_on_failure<F: Future<Output = Result<(), IntegrationError>>>(
    name: &str,
    status: &SharedStatus,
    stop: &CancellationToken,
    mut attempt: impl FnMut() -> F,
) {
    let mut panic_delay = Duration::ZERO;
    while !stop.is_cancelled() {
        let started = Instant::now();
        // Targets run third-party code, such as an expression interpreter, so a panic must not end
        // the process.
        let (error, delay) = match task::catch_panic("integration", attempt()).await {
            Some(Ok(())) => return,
            Some(Err(error)) => (error.to_string(), RESTART_DELAY),
            None => {
                if started.elapsed() > PANIC_DELAY_MAX {
                    panic_delay = Duration::ZERO;
                }
                panic_delay = (2 * panic_delay).clamp(RESTART_DELAY, PANIC_DELAY_MAX);
                ("the integration has panicked; see the node's log".to_owned(), panic_delay)
            }
        };
        tracing::warn!(integration = name, error, "integration failed; will retry");
        status.set_state(IntegrationState::Failed { error });
        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            () = stop.cancelled() => {}
        }
    }
}

/// The result of [`Integrations::validate`].
struct ValidatedDraft {
    integration: Integration,
    settings: IntegrationSettings,
    target: Arc<dyn Target>,
    is_new: bool,
}

async fn check_target(target: &dyn Target) -> Result<(), IntegrationError> {
    match tokio::time::timeout(CHECK_TIMEOUT, target.check()).await {
        Ok(checked) => checked.map_err(IntegrationError::Invalid),
        Err(_) => Err(no_response()),
    }
}

fn no_response() -> IntegrationError {
    invalid("clientConfiguration", "the target did not respond")
}

/// Returns a random UUID (version 4). `RandomState` gets its keys from the operating system.
fn new_id() -> String {
    use std::hash::{BuildHasher, RandomState};
    let bits = || RandomState::new().hash_one(clock::wall_ms());
    let high = bits();
    let low = bits();
    format!(
        "{:08x}-{:04x}-4{:03x}-{:04x}-{:012x}",
        high >> 32,
        high >> 16 & 0xFFFF,
        high & 0xFFF,
        low >> 48 & 0x3FFF | 0x8000,
        low & 0xFFFF_FFFF_FFFF
    )
}

fn without_secrets(integration: &Integration) -> Integration {
    let mut shown = integration.clone();
    hide_secrets(&mut shown.configuration);
    shown
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::sync::oneshot;
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;
    use crate::session::tests::Node;

    /// INT-2: the first worker hangs in a request while the integration is changed twice.
    #[tokio::test(start_paused = true)]
    async fn a_worker_starts_only_after_all_previous_ones_have_ended() {
        let revision = Position::default();
        let (alive, mut first_worker) = oneshot::channel::<()>();
        let first =
            RunningIntegration::start(revision, CancellationToken::new(), None, async move {
                std::future::pending::<()>().await;
                drop(alive);
            });
        let second =
            RunningIntegration::start(revision, CancellationToken::new(), Some(first), async {});
        let third = RunningIntegration::start(
            revision,
            CancellationToken::new(),
            Some(second),
            async move {
                assert_eq!(first_worker.try_recv(), Err(TryRecvError::Closed));
            },
        );
        third.task.await.expect("the first worker must end before the third starts");
    }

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
    async fn paused_integration(node: &Node) -> (Arc<Integrations>, Arc<StoredIntegration>) {
        let tables = node.memory.stores().tables;
        let integrations = Integrations::load(node.sessions.clone(), Default::default(), tables);
        let integrations = integrations.expect("the table is empty");
        let draft = paused_draft("warehouse", "http://127.0.0.1:1/");
        let id = integrations.save(draft, false).await.expect("it is stored").id;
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
        assert!(integrations.open_target(&integration).is_ok());
    }

    /// INT-2: a worker hangs in a request while its node loses and regains the integration. A
    /// single node owns every integration, so the test removes and restores the row instead.
    #[tokio::test(start_paused = true)]
    async fn a_node_that_regains_an_integration_waits_for_its_previous_worker() {
        let node = Node::new(1 << 20);
        let (integrations, stored) = paused_integration(&node).await;
        let id = &stored.integration.id;
        let (alive, mut old_worker) = oneshot::channel::<()>();
        let old = RunningIntegration::start(
            stored.revision,
            CancellationToken::new(),
            None,
            async move {
                std::future::pending::<()>().await;
                drop(alive);
            },
        );
        let mut running = HashMap::from([(id.clone(), old)]);
        integrations.store.delete(id).await.expect("it is deleted");
        integrations.start_and_stop(&mut running);
        integrations.store.save(&stored.integration).await.expect("it is stored");
        integrations.start_and_stop(&mut running);
        while integrations.status(id).is_none() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert_eq!(old_worker.try_recv(), Err(TryRecvError::Closed));
    }

    #[tokio::test(start_paused = true)]
    async fn a_shutdown_waits_for_an_integration_that_is_already_stopping() {
        let node = Node::new(1 << 20);
        let (integrations, stored) = paused_integration(&node).await;
        // The integration hangs while it waits for this lock.
        let _guard = integrations.change_lock.lock().await;
        let stop = CancellationToken::new();
        let delete_and_stop = async {
            tokio::time::sleep(OWNERSHIP_INTERVAL).await;
            integrations.store.delete(&stored.integration.id).await.expect("it is deleted");
            tokio::time::sleep(OWNERSHIP_INTERVAL).await;
            stop.cancel();
        };
        tokio::join!(Arc::clone(&integrations).run(stop.clone()), delete_and_stop);
        assert_eq!(Arc::strong_count(&stored), 1, "no task runs the integration any more");
    }

    #[tokio::test(start_paused = true)]
    async fn a_panicking_integration_fails_and_restarts_with_backoff() {
        let (status, stop) = (SharedStatus::default(), CancellationToken::new());
        let started = Instant::now();
        let mut starts_s = Vec::new();
        let attempt = || {
            starts_s.push(started.elapsed().as_secs());
            let number = starts_s.len();
            async move {
                if number == 8 {
                    // A long run resets the delay.
                    tokio::time::sleep(Duration::from_secs(100)).await;
                }
                assert_eq!(number, 9, "the earlier attempts panic on purpose");
                Ok(())
            }
        };
        restart_on_failure("name", &status, &stop, attempt).await;
        assert_eq!(starts_s, [0, 1, 3, 7, 15, 31, 61, 91, 192]);
        let settings = IntegrationSettings::read("HTTP", &json!({ "topicFilters": ["t"] }));
        let state = status.view(&settings.expect("valid settings")).expect("it has a state").state;
        assert!(matches!(state, IntegrationState::Failed { .. }), "{state:?}");
    }

    #[tokio::test]
    async fn a_connection_test_does_not_block_other_changes() {
        let node = Node::new(1 << 20);
        let (integrations, _) = paused_integration(&node).await;
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("http://{}/", silent.local_addr().expect("it is bound"));
        let mut save = std::pin::pin!(integrations.save(paused_draft("slow", &url), true));
        tokio::select! {
            saved = &mut save => panic!("the connection test has ended early: {saved:?}"),
            _ = silent.accept() => assert!(integrations.change_lock.try_lock().is_ok()),
        }
    }
}
