//! Handles changes of session ownership in the background, outside of any CONNECT on this node.
//! This node gives up sessions that other nodes have claimed, takes over sessions of nodes that
//! have left the cluster, and finishes its own claims that were stored after their callers stopped
//! waiting. It also executes commands from other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_delivery::SessionHandles;
use sluice_limits::WILL_GRACE_MS;
use sluice_mqtt::ClientId;
use sluice_routing::Router;
use sluice_storage::Epoch;
use sluice_storage::cluster::Members;
use sluice_telemetry::{clock, task};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::protocol::Claims;
use crate::config::Config;
use crate::dependencies::Dependencies;
use crate::directory::{Directory, PendingWork};
use crate::engine::Engine;
use crate::lifecycle::transitions::Lifecycle;
use crate::row::format::{SessionCommand, SessionRow};
use crate::state::crash::Crash;
use crate::state::deadlines::Deadlines;
use crate::state::events::Events;
use crate::state::registry::{Locked, Registry};
use crate::state::tables::TableWriter;

/// The pause between attempts to do the [`Postponed`] work, or to answer a hand-over.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The work for sessions that were locked. A lock may be held until Kafka recovers, and other
/// sessions must not wait for it. The first three fields correspond to those of [`PendingWork`],
/// and each contains a session at most once.
#[derive(Default)]
struct Postponed {
    clients: BTreeSet<ClientId>,
    abandoned_claims: BTreeSet<ClientId>,
    commands: Commands,
    /// The tasks that wait for a lock to execute a command, by the epoch of the connection and by
    /// whether the command is a removal.
    command_tasks: BTreeMap<(Epoch, bool), JoinHandle<()>>,
}

type Commands = BTreeMap<ClientId, (Epoch, SessionCommand)>;

impl Postponed {
    fn is_empty(&self) -> bool {
        self.clients.is_empty() && self.abandoned_claims.is_empty() && self.commands.is_empty()
    }

    /// Whether postponed work may still add this session to the registry, or replace it.
    fn may_change(&self, client_id: &ClientId) -> bool {
        self.clients.contains(client_id) || self.abandoned_claims.contains(client_id)
    }

    fn move_to(&mut self, work: &mut PendingWork) {
        work.clients.append(&mut self.clients);
        work.abandoned_claims.append(&mut self.abandoned_claims);
        for (client_id, command) in std::mem::take(&mut self.commands) {
            add_command(&mut work.commands, client_id, command);
        }
    }
}

/// Keeps the command with the newest epoch. A removal also disconnects the client, so it takes
/// precedence within an epoch.
fn add_command(commands: &mut Commands, client_id: ClientId, new: (Epoch, SessionCommand)) {
    let rank =
        |(epoch, command): (Epoch, SessionCommand)| (epoch, command == SessionCommand::Remove);
    let kept = commands.entry(client_id).or_insert(new);
    if rank(new) > rank(*kept) {
        *kept = new;
    }
}

/// Keeps the registry in line with the directory.
pub(crate) struct Ownership {
    directory: Arc<Directory>,
    registry: Arc<Registry>,
    lifecycle: Arc<Lifecycle>,
    engine: Arc<dyn Engine>,
    config: Config,
    claims: Arc<Claims>,
    events: Arc<Events>,
    tables: TableWriter,
    session_handles: Arc<SessionHandles>,
    router: Router,
    /// The sessions for the next call of [`Self::release_wills`].
    held_wills: Mutex<Vec<(ClientId, Epoch)>>,
}

impl Ownership {
    pub(crate) fn new(
        dependencies: &Dependencies,
        directory: &Arc<Directory>,
        registry: &Arc<Registry>,
        lifecycle: &Arc<Lifecycle>,
        engine: &Arc<dyn Engine>,
        claims: &Arc<Claims>,
        events: &Arc<Events>,
    ) -> Arc<Self> {
        Arc::new(Self {
            directory: Arc::clone(directory),
            registry: Arc::clone(registry),
            lifecycle: Arc::clone(lifecycle),
            engine: Arc::clone(engine),
            config: dependencies.config.clone(),
            claims: Arc::clone(claims),
            events: Arc::clone(events),
            tables: TableWriter::new(dependencies),
            session_handles: Arc::clone(&dependencies.session_handles),
            router: dependencies.router.clone(),
            held_wills: Mutex::default(),
        })
    }

    /// Adopts the sessions that belong to this node, before clients can connect. The returned
    /// future applies later changes until its task is aborted.
    pub(crate) fn start(self: Arc<Self>) -> impl Future<Output = ()> {
        let members = self.directory.peers().members();
        let mut postponed = Postponed::default();
        for client_id in self.directory.clients() {
            self.reconcile_now(&client_id, &mut postponed);
        }
        self.run(members, postponed)
    }

    async fn run(self: Arc<Self>, mut members: Arc<Members>, mut postponed: Postponed) {
        let mut member_updates = self.directory.peers().watch();
        member_updates.mark_changed();
        let mut retry_at = Instant::now();
        loop {
            tokio::select! {
                biased;
                () = self.directory.work_added() => {}
                changed = member_updates.changed() => if changed.is_err() { return },
                () = sleep_until(retry_at), if !postponed.is_empty() => {}
            }
            let mut work = self.directory.take_work();
            let is_retry_due = Instant::now() >= retry_at;
            if is_retry_due {
                postponed.move_to(&mut work);
            }
            let deletions = std::mem::take(&mut work.subscription_deletions);
            self.tables.put_in_parts(deletions, "subscriptions of a session that has ended");
            // These come first, because `reconcile` would take them for lost connections.
            for client_id in &work.abandoned_claims {
                self.finish_abandoned(client_id, &mut postponed);
            }
            for client_id in &work.clients {
                self.reconcile(client_id, &mut postponed).await;
            }
            for (client_id, (epoch, command)) in &work.commands {
                self.execute_command(client_id, *epoch, *command, &mut postponed).await;
            }
            let latest = Arc::clone(&member_updates.borrow_and_update());
            let previous = std::mem::replace(&mut members, latest);
            // When this node claims a session, the client's previous node records the end of the
            // old connection in the history. If that node fails before it reads the claim, record
            // the event here. This check runs after every heartbeat, because each heartbeat
            // replaces the member list.
            if !Arc::ptr_eq(&previous, &members) {
                for lost in self.directory.take_lost_connections(&members) {
                    self.events.record_lost_connection(
                        &lost.client_id,
                        &lost.row,
                        lost.displaced_ms,
                    );
                }
            }
            // A node has joined, left or failed, so any session may have a new owner.
            if previous.last_change() != members.last_change() {
                for client_id in self.directory.clients() {
                    self.reconcile(&client_id, &mut postponed).await;
                }
            }
            let held = std::mem::take(&mut *self.held_wills.lock());
            if !held.is_empty() {
                task::spawn("held wills", Arc::clone(&self).release_wills(held));
            }
            if is_retry_due {
                retry_at = Instant::now() + RETRY_PAUSE;
            }
        }
    }

    /// Updates this node's state of a session to match the log. If the session is locked, adds it
    /// to `postponed` instead.
    async fn reconcile(&self, client_id: &ClientId, postponed: &mut Postponed) {
        // Let other tasks run during a pass over all sessions.
        tokio::task::coop::consume_budget().await;
        self.reconcile_now(client_id, postponed);
    }

    fn reconcile_now(&self, client_id: &ClientId, postponed: &mut Postponed) {
        let Some(mut locked) = self.registry.try_lock(client_id) else {
            postponed.clients.insert(client_id.clone());
            return;
        };
        // A session that this node has ended must not be restored from its last row.
        let row = self.directory.get_unless_ending(client_id);
        let epoch = row.as_ref().map(|row| row.epoch);
        if locked.session().as_ref().is_some_and(|session| Some(session.epoch) != epoch) {
            self.lifecycle.leave_to_other_node(client_id, &mut locked);
        }
        let Some(row) = row else { return };
        if let Some(handle) = self.session_handles.by_client(client_id.as_str()) {
            handle.set_connected_remotely(self.directory.is_connected_elsewhere(&row));
        }
        let owned = self.directory.owns(client_id, &row);
        match locked.session() {
            Some(session) if session.conn.is_none() && !owned => {
                self.lifecycle.leave_to_other_node(client_id, &mut locked);
            }
            Some(_) => self.lifecycle.row_stored(client_id, &mut locked, row),
            // This cannot race with a local claim: a claim in progress holds the session's lock,
            // and a failed claim leaves the session in the registry.
            None if owned => self.take_over(client_id, row, &mut locked),
            None => {}
        }
    }

    /// Takes over a session from a node that has left the cluster, failed or restarted. If the
    /// client was still connected to that node, marks it as offline.
    fn take_over(&self, client_id: &ClientId, mut row: SessionRow, locked: &mut Locked<'_>) {
        let was_connected = row.offline_since_ms.is_none();
        let members = self.directory.peers().members();
        let is_retained = row.will.as_ref().is_some_and(|will| will.retain);
        if was_connected {
            self.events.record_lost_connection(client_id, &row, clock::wall_ms());
            // The row's own events are already being routed.
            row = row.without_due_wills();
            self.events.reporter().connection_lost(&mut row);
            // If the previous owner has been restarted, its clients may reconnect soon. An offline
            // time in the future delays their Wills by the grace period.
            let has_restarted = members.is_alive(&row.node);
            let waits = has_restarted || is_retained;
            row.offline_since_ms = Some(clock::wall_ms() + if waits { WILL_GRACE_MS } else { 0 });
            row = row.with_grace_period(waits);
            if waits && !has_restarted {
                self.held_wills.lock().push((client_id.clone(), row.epoch));
            }
        }
        let crash = (is_retained && row.has_grace_period())
            .then(|| Crash::noticed_now(members.last_seen(&row.node, row.epoch.claim_offset())));
        // Cap the offline time, because the clock of the previous owner may have been ahead.
        let latest_ms = clock::wall_ms() + WILL_GRACE_MS;
        row.offline_since_ms = row.offline_since_ms.map(|since_ms| since_ms.min(latest_ms));
        row.apply_pending_removal();
        let session = self.lifecycle.session_of_other_node(client_id, row);
        locked.session().insert(session).crash = crash;
        self.lifecycle.handle_offline_session(client_id, locked, was_connected);
    }

    /// Ends the grace period of retained Wills once this node has all earlier retained messages.
    /// Some of those may have waited for a dispatcher of the failed node.
    async fn release_wills(self: Arc<Self>, held: Vec<(ClientId, Epoch)>) {
        let Router::Cluster(routing) = &self.router else { return };
        let caught_up = async {
            while routing.route_all().await.is_err() || routing.sync_retained().await.is_err() {
                sleep(RETRY_PAUSE).await;
            }
        };
        if timeout(Duration::from_millis(WILL_GRACE_MS), caught_up).await.is_err() {
            return;
        }
        for (client_id, epoch) in held {
            let mut locked = self.registry.lock(&client_id).await;
            if let Some(session) = locked.session()
                && session.epoch == epoch
                && !self.engine.is_superseded(&client_id, epoch)
            {
                session.has_grace_period = false;
                session.offline_since_ms = session.offline_since_ms.min(Some(clock::steady_ms()));
                self.lifecycle.handle_offline_session(&client_id, &mut locked, true);
            }
        }
    }

    /// Finishes a claim that was stored after its caller stopped waiting. If the session is locked,
    /// adds it to `postponed` instead.
    fn finish_abandoned(&self, client_id: &ClientId, postponed: &mut Postponed) {
        let Some(mut locked) = self.registry.try_lock(client_id) else {
            postponed.abandoned_claims.insert(client_id.clone());
            return;
        };
        self.claims.finish_abandoned(&self.directory, client_id, &mut locked);
    }

    /// Executes a command from another node. If the session is locked, or earlier work for it is
    /// postponed, the command runs later: in a task that waits for the lock if the connection is
    /// still open, and otherwise with the other postponed work.
    async fn execute_command(
        self: &Arc<Self>,
        client_id: &ClientId,
        epoch: Epoch,
        command: SessionCommand,
        postponed: &mut Postponed,
    ) {
        tokio::task::coop::consume_budget().await;
        if command == SessionCommand::HandOver {
            task::spawn("hand-over", Arc::clone(self).hand_over(client_id.clone(), epoch));
            return;
        }
        let locked = self.registry.try_lock(client_id);
        if let Some(mut locked) = locked.filter(|_| !postponed.may_change(client_id)) {
            return self.execute_locked(client_id, epoch, command, &mut locked);
        }
        if self.registry.connection(epoch).is_none() {
            return add_command(&mut postponed.commands, client_id.clone(), (epoch, command));
        }
        // A client that pipelines SUBSCRIBEs would hold the lock at every retry, so spawn a task
        // that waits for the lock. Ending the connection without the lock would let the client
        // resume its session before the removal.
        postponed.command_tasks.retain(|_, handle| !handle.is_finished());
        let key = (epoch, command == SessionCommand::Remove);
        postponed.command_tasks.entry(key).or_insert_with(|| {
            let (ownership, client_id) = (Arc::clone(self), client_id.clone());
            task::spawn("session command", async move {
                let mut locked = ownership.registry.lock(&client_id).await;
                ownership.execute_locked(&client_id, epoch, command, &mut locked);
            })
        });
    }

    /// Answers the command once the connection has handled the packets that it has received, and
    /// their messages are stored. Otherwise, those could follow the messages of the next connection.
    async fn hand_over(self: Arc<Self>, client_id: ClientId, epoch: Epoch) {
        let deadlines = Deadlines::for_hand_over(&self.config);
        drop(self.registry.lock_after_read(&client_id, None, deadlines).await);
        let read_at = Instant::now();
        while let Some(conn) = self.registry.connection(epoch)
            && conn.is_append_overdue(read_at.elapsed())
            && Instant::now() < deadlines.hand_over
        {
            sleep(RETRY_PAUSE).await;
        }
        let mut locked = self.registry.lock(&client_id).await;
        self.execute_locked(&client_id, epoch, SessionCommand::HandOver, &mut locked);
    }

    /// Executes a command, unless the session has been claimed since.
    fn execute_locked(
        &self,
        client_id: &ClientId,
        epoch: Epoch,
        command: SessionCommand,
        locked: &mut Locked<'_>,
    ) {
        let Some(session) = locked.session().as_mut().filter(|session| session.epoch == epoch)
        else {
            return;
        };
        match command {
            SessionCommand::Disconnect => {
                session.disconnect();
            }
            SessionCommand::Remove => self.lifecycle.remove(client_id, locked),
            SessionCommand::HandOver => {
                // If the connection has ended, the row that records this is the answer.
                if session.conn.as_ref().is_some_and(|conn| !conn.is_ended()) {
                    self.engine.store(client_id, session);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use sluice_mqtt::ProtocolVersion;
    use sluice_storage::Incarnation;

    use super::*;
    use crate::row::format::NEVER;
    use crate::testing::Node;
    use crate::tests::cluster_support::Cluster;

    /// The row of a client that was connected to the node `restarted`. That node did not execute
    /// the command to remove the session.
    fn row_with_pending_removal() -> SessionRow {
        let mut row = SessionRow::new(
            Incarnation::new(1),
            Epoch::new(1),
            "restarted",
            ProtocolVersion::V5,
            NEVER,
            None,
            None,
        );
        row.command = Some(SessionCommand::Remove);
        row
    }

    fn assert_ends_before_the_grace_period(locked: &mut Locked<'_>) {
        let Some(session) = locked.session() else { return };
        let end_ms = session.expires_at_ms().expect("the session expires");
        assert!(end_ms < clock::steady_ms() + WILL_GRACE_MS / 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_pending_removal_ends_a_session_as_soon_as_it_is_taken_over() {
        let (node, _storage) = Cluster::new().load("restarted").await;
        let client_id = ClientId::new("c");
        let ownership = node.components().ownership.as_ref().expect("a cluster node");
        assert!(ownership.directory.peers().members().is_alive("restarted"));
        let mut locked = ownership.registry.lock(&client_id).await;
        ownership.take_over(&client_id, row_with_pending_removal(), &mut locked);
        assert_ends_before_the_grace_period(&mut locked);
    }

    /// A restarted node can be the new owner of its own sessions. It then loads them at startup.
    #[tokio::test(start_paused = true)]
    async fn a_pending_removal_ends_a_loaded_session_at_once() {
        let (node, client_id) = (Node::new(1 << 20), ClientId::new("c"));
        let row = row_with_pending_removal().row(&client_id);
        TableWriter::new(&node.dependencies).put_durably(row).await.expect("the row is stored");
        let node = node.crash(Duration::from_millis(WILL_GRACE_MS));
        let mut locked = node.components().registry.lock(&client_id).await;
        assert_ends_before_the_grace_period(&mut locked);
    }
}
