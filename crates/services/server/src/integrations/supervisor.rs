//! Runs the integrations that this node owns, and restarts them after a change or a failure.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;
use sluice_integrations::{Positions, is_source};
use sluice_session::{IntegrationQueue, IntegrationSessions, ServerPublisher};
use sluice_storage::{IntegrationProgress, Position};
use sluice_telemetry::metrics::{IntegrationMetrics, observe_integrations};
use sluice_telemetry::task;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::error::{IntegrationError, RESTART_DELAY};
use super::inbox::SessionInbox;
use super::old_values::StoredOldValues;
use super::settings::IntegrationSettings;
use super::source::Source;
use super::source_positions::SourcePositions;
use super::status::{IntegrationState, SharedStatus, StatusView};
use super::store::{Integration, Store, StoredIntegration};
use super::targets::Targets;
use super::worker::{IntegrationSender, Worker};

/// How often to check which integrations this node runs.
const OWNERSHIP_INTERVAL: Duration = Duration::from_secs(1);
/// How often to apply the retention limits of a queue.
const RETENTION_INTERVAL: Duration = Duration::from_secs(5);
/// After each panic, the restart delay doubles, up to this maximum. The delay is reset to
/// [`RESTART_DELAY`] if the integration ran for longer than this maximum before it panicked.
const PANIC_DELAY_MAX: Duration = Duration::from_secs(30);
/// How long to wait for requests in progress when an integration stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Far more than a node needs between creating an integration's session and storing its settings.
const CREATION_TIME: Duration = Duration::from_mins(2);

/// Owns the tasks and the statuses of the integrations on this node.
pub struct Supervisor {
    sessions: Arc<IntegrationSessions>,
    publisher: Arc<ServerPublisher>,
    store: Arc<Store>,
    targets: Arc<Targets>,
    positions: Arc<SourcePositions>,
    old_values: Arc<StoredOldValues>,
    /// The status of each integration that runs on this node.
    statuses: Mutex<HashMap<String, Arc<SharedStatus>>>,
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
    /// would advance the queue position again after a rewind has moved it back.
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

impl Supervisor {
    pub(super) fn new(
        sessions: Arc<IntegrationSessions>,
        publisher: Arc<ServerPublisher>,
        store: Arc<Store>,
        targets: Arc<Targets>,
        positions: Arc<SourcePositions>,
        old_values: Arc<StoredOldValues>,
    ) -> Self {
        Self {
            sessions,
            publisher,
            store,
            targets,
            positions,
            old_values,
            statuses: Mutex::default(),
        }
    }

    /// Runs the integrations of this node until `stop` is cancelled.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        let weak = Arc::downgrade(&self);
        observe_integrations(move || weak.upgrade().map_or_else(Vec::new, |this| this.metrics()));
        self.delete_orphaned_rows().await;
        let cleanup = stop.run_until_cancelled(self.remove_abandoned_sessions());
        tokio::join!(cleanup, self.follow_changes(&stop));
    }

    async fn follow_changes(self: &Arc<Self>, stop: &CancellationToken) {
        let mut changed = self.store.changed.subscribe();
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

    /// Removes the sessions that interrupted creations and deletions have left behind. They look
    /// like the session of an integration that some node is creating, so this waits first.
    async fn remove_abandoned_sessions(&self) {
        let ids = self.sessions.ids();
        tokio::time::sleep(CREATION_TIME).await;
        for id in ids {
            if self.store.get(&id).is_none() && self.sessions.runs(&id) {
                self.sessions.remove(&id).await;
            }
        }
    }

    /// Deletes the dead letters, positions and old values of deleted integrations. These can
    /// still store them until their workers have stopped.
    async fn delete_orphaned_rows(&self) {
        if let Err(error) = self.store.delete_orphans().await {
            tracing::warn!(%error, "cannot delete dead letters; will retry at the next start");
        }
        if let Err(error) = self.positions.delete_orphans(&self.store).await {
            tracing::warn!(%error, "cannot delete a source's positions; will retry at the next start");
        }
        if let Err(error) = self.old_values.delete_orphans(&self.store).await {
            tracing::warn!(%error, "cannot delete a bridge's old values; will retry at the next start");
        }
    }

    /// Starts, restarts and stops integrations, so that `running` matches the stored integrations
    /// that this node owns. A stopping integration stays in `running` until it has ended, so that
    /// its next worker and a shutdown can wait for it.
    fn start_and_stop(self: &Arc<Self>, running: &mut HashMap<String, RunningIntegration>) {
        let mut wanted = self.store.all();
        wanted.retain(|stored| self.sessions.runs(&stored.integration.id));
        if self.sessions.is_isolated() {
            // A source would keep its partitions from the node that takes over.
            wanted.retain(|stored| !is_source(&stored.integration.r#type));
        }
        let is_wanted = |id: &str| wanted.iter().any(|stored| stored.integration.id == id);
        running.retain(|_, current| !(current.is_stopping() && current.task.is_finished()));
        let to_stop: Vec<_> =
            running.extract_if(|id, current| !is_wanted(id) && !current.is_stopping()).collect();
        for (id, unwanted) in to_stop {
            self.statuses.lock().remove(&id);
            let this = Arc::clone(self);
            let cleanup = async move { this.delete_orphaned_rows().await };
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
        let attempt = || self.try_run_while_wanted(&stored, &status, &stop);
        restart_on_failure(&stored.integration.name, &status, &stop, attempt).await;
    }

    /// A deletion or another node can take the queue away before `stop` is cancelled, or during the
    /// last requests. That is no failure, and another attempt must not take the queue back.
    async fn try_run_while_wanted(
        &self,
        stored: &StoredIntegration,
        status: &Arc<SharedStatus>,
        stop: &CancellationToken,
    ) -> Result<(), IntegrationError> {
        let is_wanted =
            || self.store.is_current(stored) && self.sessions.runs(&stored.integration.id);
        loop {
            if is_wanted() {
                let outcome = self.try_run(stored, status, stop).await;
                if is_wanted() {
                    return outcome;
                }
            }
            // This node may regain the integration before `start_and_stop` has noticed its loss.
            if tokio::time::timeout(OWNERSHIP_INTERVAL, stop.cancelled()).await.is_ok() {
                return Ok(());
            }
        }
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
        let queue = self.sessions.open(id).await?;
        {
            // The integration may have been changed or deleted while its queue was being opened.
            // Its old filters would then replace the new ones, and the queue would miss messages.
            let _guard = self.store.change_lock().lock().await;
            if self.store.get(id).is_none() {
                // Opening the queue may have created the deleted session again.
                self.sessions.remove(id).await;
            }
            if !self.store.is_current(stored) {
                return Ok(());
            }
            self.sessions.set_filters(id, &settings.filters, None).await?;
        }
        // The queue of a source stays empty. Its session only decides which node runs it.
        if settings.is_source {
            return self.run_source(stored, &settings, status, stop).await;
        }
        status.set_filters(&settings.filters);
        status.set_incarnation(queue.incarnation);
        if let Some(since_ms) = integration.rewind_to_ms {
            // A rewind enlarges the backlog at once, which would distort its estimated growth rate.
            status.reset_trend();
            status.forget_position();
            return self.rewind_queue(stored, &queue, since_ms).await;
        }
        // Apply the limits first, so that they are enforced even if the target cannot be opened.
        let IntegrationProgress { position, next_seq, .. } =
            self.apply_retention(&queue, &settings, status, LagSource::Queue).await?;
        // A restore or a crash may have cut off the end of the queue.
        self.store.trim_unlisted(id, 0..next_seq).await?;
        if !integration.enabled {
            status.set_state(IntegrationState::Paused);
            let retention = self.retention_loop(id, &queue, &settings, status, LagSource::Queue);
            tokio::select! {
                failed = retention => return failed,
                () = stop.cancelled() => return Ok(()),
            }
        }
        let target = self.targets.open(integration)?;
        target.recover().await;
        let old_values = self.old_values.load(integration);
        status.set_target_settings(&integration.configuration["clientConfiguration"], old_values);
        let values = status.crossed_values();
        let payloads = self.targets.payloads_for(integration);
        let inbox = SessionInbox::new(
            &self.publisher,
            &self.sessions,
            &queue,
            status,
            payloads.clone(),
            (&self.store, id),
        );
        let sender = IntegrationSender {
            id: Arc::from(id),
            target: Arc::clone(&target),
            store: Arc::clone(&self.store),
            status: Arc::clone(status),
            rules: Arc::clone(self.sessions.rules()),
            payloads,
            journal: self.sessions.journal().clone(),
            stop: stop.clone(),
        };
        status.clear_receive_failure();
        status.set_connect_failure(None);
        status.set_state(IntegrationState::Running);
        let queues = Arc::clone(self.sessions.queues());
        let max_bytes = self.sessions.buffer_bytes();
        let worker =
            Worker::new(sender, settings.clone(), queues, queue.clone(), position, max_bytes);
        let outcome = tokio::select! {
            failed = self.retention_loop(id, &queue, &settings, status, LagSource::Worker) => {
                failed
            }
            ended = worker.run() => ended.map_err(IntegrationError::from),
            never = inbox.run(&*target, &integration.removed_receive_filters) => match never {},
            never = self.old_values.keep(&self.store, integration, &values) => match never {},
        };
        self.old_values.save(&self.store, integration, &values).await;
        outcome
    }

    async fn run_source(
        &self,
        stored: &StoredIntegration,
        settings: &IntegrationSettings,
        status: &SharedStatus,
        stop: &CancellationToken,
    ) -> Result<(), IntegrationError> {
        let (integration, store) = (&stored.integration, &*self.store);
        let target = &*self.targets.open(integration)?;
        let positions = &*self.positions;
        target.set_starts(&integration.starts, integration.created_time);
        if let Some(earlier) = positions.before_restore(&integration.id) {
            target.rewind_feed_to(earlier).await.map_err(IntegrationError::Invalid)?;
            target.set_starts(&integration.starts, integration.created_time);
        }
        // From here on, a restore finds a row, even if Kafka never answers.
        positions.save(store, &integration.id, Positions::new()).await?;
        if let Some(since_ms) = integration.rewind_to_ms {
            target.rewind_feed(since_ms).await.map_err(IntegrationError::Invalid)?;
            return self.finish_rewind(stored).await;
        }
        let max_message_bytes = self.publisher.max_message_bytes();
        Source { integration, target, store, positions, status, stop, max_message_bytes }
            .run(settings)
            .await;
        Ok(())
    }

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
        self.finish_rewind(stored).await
    }

    /// Saves the integration without `rewind_to_ms`, which restarts it.
    async fn finish_rewind(&self, stored: &StoredIntegration) -> Result<(), IntegrationError> {
        let _guard = self.store.change_lock().lock().await;
        if self.store.is_current(stored) {
            let integration = Integration { rewind_to_ms: None, ..stored.integration.clone() };
            self.store.save(&integration).await?;
        }
        Ok(())
    }

    /// Periodically applies the queue's retention limits. Returns only if that fails.
    async fn retention_loop(
        &self,
        id: &str,
        queue: &IntegrationQueue,
        settings: &IntegrationSettings,
        status: &SharedStatus,
        lag_source: LagSource,
    ) -> Result<(), IntegrationError> {
        loop {
            let progress = self.apply_retention(queue, settings, status, lag_source).await?;
            self.store.expire_unlisted(id, progress.first_seq).await;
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
            let lost = self.statuses.lock().get(&stored.integration.id)?.peak_lost(status.lost);
            Some(IntegrationMetrics {
                name: stored.integration.name.clone(),
                // The target of a source is Sluice.
                sent: if is_source(&stored.integration.r#type) {
                    status.received
                } else {
                    status.sent
                },
                skipped: status.skipped,
                rejected: status.rejected,
                lost,
                retries: status.retries,
                lag_messages: status.lag_messages,
                lag_seconds: status.lag_ms as f64 / 1000.0,
            })
        };
        self.store.all().iter().filter_map(metrics_of).collect()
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
        status.discarded.fetch_add(self.store.take_discarded(id), Ordering::Relaxed);
        status.view(&settings)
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

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use serde_json::json;
    use sluice_session::testing::Node;
    use tokio::sync::oneshot;
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;
    use crate::integrations::manage::tests::paused_integration;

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

    /// INT-2: a worker hangs in a request while its node loses and regains the integration. A
    /// single node owns every integration, so the test removes and restores the row instead.
    #[tokio::test(start_paused = true)]
    async fn a_node_that_regains_an_integration_waits_for_its_previous_worker() {
        let node = Node::new(1 << 20);
        let (integrations, stored) = paused_integration(&node).await;
        let supervisor = integrations.supervisor();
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
        supervisor.store.delete(id).await.expect("it is deleted");
        supervisor.start_and_stop(&mut running);
        supervisor.store.save(&stored.integration).await.expect("it is stored");
        supervisor.start_and_stop(&mut running);
        while supervisor.status(id).is_none() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert_eq!(old_worker.try_recv(), Err(TryRecvError::Closed));
    }

    #[tokio::test(start_paused = true)]
    async fn a_shutdown_waits_for_an_integration_that_is_already_stopping() {
        let node = Node::new(1 << 20);
        let (integrations, stored) = paused_integration(&node).await;
        let supervisor = integrations.supervisor();
        // The integration hangs while it waits for this lock.
        let _guard = supervisor.store.change_lock().lock().await;
        let stop = CancellationToken::new();
        let delete_and_stop = async {
            tokio::time::sleep(OWNERSHIP_INTERVAL).await;
            supervisor.store.delete(&stored.integration.id).await.expect("it is deleted");
            tokio::time::sleep(OWNERSHIP_INTERVAL).await;
            stop.cancel();
        };
        tokio::join!(Arc::clone(supervisor).run(stop.clone()), delete_and_stop);
        assert_eq!(Arc::strong_count(&stored), 1, "no task runs the integration any more");
    }

    #[tokio::test(start_paused = true)]
    async fn an_integration_that_is_deleted_before_it_is_stopped_does_not_fail() {
        let node = Node::new(1 << 20);
        let (integrations, stored) = paused_integration(&node).await;
        let supervisor = Arc::clone(integrations.supervisor());
        let (status, stop) = (Arc::new(SharedStatus::default()), CancellationToken::new());
        let run = supervisor.run_one(Arc::clone(&stored), Arc::clone(&status), stop.clone());
        let delete_and_stop = async {
            tokio::time::sleep(OWNERSHIP_INTERVAL).await;
            integrations.delete(&stored.integration.id).await.expect("it is deleted");
            tokio::time::sleep(2 * RETENTION_INTERVAL).await;
            stop.cancel();
        };
        tokio::join!(run, delete_and_stop);
        let settings = IntegrationSettings::read("HTTP", &stored.integration.configuration);
        let state = status.view(&settings.expect("valid settings")).expect("it has a state").state;
        assert_eq!(state, IntegrationState::Paused);
    }

    #[tokio::test(start_paused = true)]
    async fn an_integration_that_is_deleted_while_it_starts_leaves_no_session() {
        let node = Node::new(1 << 20);
        let (integrations, stored) = paused_integration(&node).await;
        let supervisor = integrations.supervisor();
        integrations.delete(&stored.integration.id).await.expect("it is deleted");
        let (status, stop) = (Arc::new(SharedStatus::default()), CancellationToken::new());
        supervisor.try_run(&stored, &status, &stop).await.expect("it ends without an error");
        assert_eq!(supervisor.sessions.ids(), Vec::<String>::new());
    }

    /// Another node can be between the two steps of a save while this one starts.
    #[tokio::test(start_paused = true)]
    async fn a_start_removes_abandoned_sessions_but_not_that_of_a_new_integration() {
        let node = Node::new(1 << 20);
        let (integrations, stored) = paused_integration(&node).await;
        let supervisor = integrations.supervisor();
        supervisor.sessions.open("abandoned").await.expect("it opens");
        let created = supervisor.sessions.open("new").await.expect("it opens").incarnation;
        let stop = CancellationToken::new();
        let save_and_stop = async {
            tokio::time::sleep(OWNERSHIP_INTERVAL).await;
            let new = Integration { id: "new".into(), ..stored.integration.clone() };
            supervisor.store.save(&new).await.expect("it is stored");
            tokio::time::sleep(2 * CREATION_TIME).await;
            stop.cancel();
        };
        tokio::join!(Arc::clone(supervisor).run(stop.clone()), save_and_stop);
        assert_eq!(supervisor.sessions.incarnation("new"), created);
        assert!(!supervisor.sessions.ids().contains(&"abandoned".into()));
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
        assert_matches!(state, IntegrationState::Failed { .. });
    }
}
