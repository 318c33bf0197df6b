//! Builds the pipeline at startup. A cluster node gets only the tables.

use std::sync::Arc;

use sluice_delivery::SessionHandles;
use sluice_storage::{Committed, LocalLog, LogOffset, QueueHandles, StorageError};

use crate::addressed::decisions::{Decisions, StoredDecisions};
use crate::cluster::ClusterRouting;
use crate::config::Config;
use crate::dedup::deduplicator::Deduplicator;
use crate::dedup::filter::DuplicateFilter;
use crate::delayed::table::DelayedMessages;
use crate::dispatcher::stored_state::DurableState;
use crate::dispatcher::task::Dispatcher;
use crate::groups::backlog_queues::BacklogQueues;
use crate::groups::backlogs::GroupBacklogs;
use crate::groups::members::GroupMembers;
use crate::groups::quota::{GROUP_FILTERS_BYTES, GroupQuota};
use crate::live_messages::LiveMessages;
use crate::matching::group_picker::GroupPicker;
use crate::matching::matcher::Matcher;
use crate::moves::redelivery::{GroupRedelivery, Mover};
use crate::moves::returns::Returns;
use crate::output::addressed::AddressedReader;
use crate::output::direct::DirectSender;
use crate::output::limits::OutputLimits;
use crate::output::local::Output;
use crate::output::picks::PickLog;
use crate::output::stages::Stages;
use crate::output::store::QueueStore;
use crate::progress::Progress;
use crate::rate_limits::RateLimits;
use crate::replay::Replay;
use crate::retained::RetainedTable;
use crate::subscriptions::shared_group::Eligible;
use crate::subscriptions::shares::SharedSubscriptions;
use crate::subscriptions::table::Subscriptions;
use crate::unlogged::UnloggedSender;

/// The parts of routing that every node has. Each user keeps only those that it needs.
#[derive(Clone)]
pub struct Routing {
    pub session_handles: Arc<SessionHandles>,
    pub subscriptions: Arc<Subscriptions>,
    pub retained: Arc<RetainedTable>,
    pub delayed: Arc<DelayedMessages>,
    pub live_messages: Arc<LiveMessages>,
    pub limits: Arc<RateLimits>,
    pub group_quota: Arc<GroupQuota>,
    pub unlogged: Arc<UnloggedSender>,
    /// Retained messages and messages from backlogs are added to a client's queue only while it has
    /// fewer messages than this.
    pub refill_limit: u64,
}

/// The log of a single node, and the state that its dispatcher shares.
#[derive(Clone)]
pub struct LocalRouting {
    pub log: Arc<dyn LocalLog>,
    pub dedup: Arc<Deduplicator>,
    pub progress: Arc<Progress>,
    pub backlogs: Arc<GroupBacklogs>,
    pub groups: GroupRedelivery,
}

/// Who routes the messages of this node.
#[derive(Clone)]
pub enum Router {
    Local(LocalRouting),
    Cluster(Arc<dyn ClusterRouting>),
}

impl Router {
    /// `None` in a cluster.
    pub fn local(&self) -> Option<&LocalRouting> {
        match self {
            Self::Local(local) => Some(local),
            Self::Cluster(_) => None,
        }
    }
}

impl Routing {
    /// Restores the state of the last commit. The caller loads the tables, and then starts the
    /// dispatcher.
    pub fn for_single_node(
        config: &Config,
        log: &Arc<dyn LocalLog>,
        queues: &QueueHandles,
        committed: &Committed,
        limits: Arc<RateLimits>,
        refill_limit: u64,
    ) -> Result<(Self, LocalRouting, Dispatcher), StorageError> {
        let log_end = log.end(committed.position.partition).offset;
        let journal = log.journal();
        journal.begin_routing(committed.position.offset);
        journal.end_routing(committed.position.offset);
        let assembly =
            Assembly::new(config, log, queues, committed, log_end, limits, refill_limit)?;
        Ok((assembly.routing(config), assembly.local_routing(), assembly.dispatcher()))
    }

    /// Creates empty tables. The subscriptions always show the newest rows, because the dispatchers
    /// of a cluster keep their own versions.
    pub fn for_cluster(config: &Config, limits: Arc<RateLimits>, refill_limit: u64) -> Self {
        let session_handles = Arc::default();
        let subscriptions = Arc::new(subscriptions(config, &session_handles).without_dispatcher());
        let retained = RetainedTable::new(config.retained_max_count, config.retained_max_bytes);
        let group_quota = GroupQuota::new(Arc::clone(&subscriptions), Some(GROUP_FILTERS_BYTES));
        let sender = DirectSender::new(&limits, Replay::below(LogOffset::ZERO), &subscriptions);
        let unlogged = UnloggedSender::new(
            Arc::clone(&session_handles),
            Arc::clone(&subscriptions),
            Arc::new(sender),
        );
        Self {
            session_handles,
            subscriptions,
            retained: Arc::new(retained),
            delayed: DelayedMessages::new(config.delayed_max_bytes),
            live_messages: Arc::default(),
            limits,
            group_quota: Arc::new(group_quota),
            unlogged: Arc::new(unlogged),
            refill_limit,
        }
    }
}

fn subscriptions(config: &Config, session_handles: &Arc<SessionHandles>) -> Subscriptions {
    let shares = SharedSubscriptions::new(
        config.shared_policy,
        config.shared_skip_non_writable,
        config.shared_skip_non_writable_apps,
    );
    Subscriptions::new(Arc::clone(session_handles))
        .with_shared(Arc::new(shares))
        .with_copy_per_identifier(config.copy_per_identifier.clone())
}

/// The components that several stages share. It exists only during startup: each stage gets the
/// components that it needs.
pub(crate) struct Assembly {
    pub(crate) session_handles: Arc<SessionHandles>,
    pub(crate) subscriptions: Arc<Subscriptions>,
    pub(crate) retained: Arc<RetainedTable>,
    pub(crate) progress: Arc<Progress>,
    pub(crate) backlog_queues: Arc<BacklogQueues>,
    pub(crate) returns: Arc<Returns>,
    pub(crate) log: Arc<dyn LocalLog>,
    pub(crate) queues: QueueHandles,
    pub(crate) state: DurableState,
    stored_decisions: StoredDecisions,
    members: Arc<GroupMembers>,
    sender: Arc<DirectSender>,
    store: Arc<QueueStore>,
    live_messages: Arc<LiveMessages>,
    limits: Arc<RateLimits>,
    replay: Replay,
    eligible: Eligible,
    refill_limit: u64,
}

impl Assembly {
    pub(crate) fn new(
        config: &Config,
        log: &Arc<dyn LocalLog>,
        queues: &QueueHandles,
        committed: &Committed,
        log_end: LogOffset,
        limits: Arc<RateLimits>,
        refill_limit: u64,
    ) -> Result<Self, StorageError> {
        let (state, stored_decisions) = DurableState::decode(committed, log_end)?;
        state.moves.unacknowledged_without_queue.lower_limit(config.shared_unacknowledged_bytes);
        let replay = Replay::below(log_end);
        let progress = Arc::new(Progress::starting_at(committed.position));

        let session_handles = Arc::new(SessionHandles::default());
        let subscriptions = Arc::new(subscriptions(config, &session_handles));
        let retained = RetainedTable::new(config.retained_max_count, config.retained_max_bytes);
        let members = Arc::new(GroupMembers::new(
            Arc::clone(&session_handles),
            Arc::clone(&subscriptions),
            Arc::clone(&state.backlogs),
            Arc::clone(&queues.inspect),
            refill_limit,
        ));
        let returns = Returns::new(Arc::clone(&members), Arc::clone(&state.moves), Arc::clone(log));

        let appender = || Arc::clone(&queues.append);
        let backlog_queues = Arc::new(BacklogQueues::new(Arc::clone(&state.backlogs), appender()));
        let store = Arc::new(QueueStore::new(appender(), Arc::clone(&backlog_queues)));
        let sender = DirectSender::new(&limits, replay, &subscriptions);
        Ok(Self {
            session_handles,
            subscriptions,
            retained: Arc::new(retained),
            progress,
            backlog_queues,
            returns: Arc::new(returns),
            log: Arc::clone(log),
            queues: queues.clone(),
            state,
            stored_decisions,
            members,
            sender: Arc::new(sender),
            store,
            live_messages: Arc::default(),
            limits,
            replay,
            eligible: match config.shared_skip_non_writable {
                true => Eligible::Available,
                false => Eligible::Connected,
            },
            refill_limit,
        })
    }

    pub(crate) fn dispatcher(&self) -> Dispatcher {
        let mut decisions = Decisions::default();
        decisions.restore(&self.stored_decisions);
        Dispatcher::new(
            Arc::new(self.matcher()),
            self.output(),
            Arc::clone(&self.subscriptions),
            Arc::clone(&self.log),
            self.state.clone(),
            decisions,
        )
    }

    pub(crate) fn matcher(&self) -> Matcher {
        let groups = GroupPicker::new(
            Arc::clone(&self.members),
            Arc::clone(&self.state.backlogs),
            Arc::clone(&self.state.moves),
            self.eligible,
            self.replay,
            self.log.journal(),
        );
        Matcher::new(
            Arc::clone(&self.session_handles),
            Arc::clone(&self.subscriptions),
            DuplicateFilter::new(Arc::clone(&self.state.dedup)),
            groups,
            Arc::clone(&self.live_messages),
            self.replay,
        )
    }

    pub(crate) fn output(&self) -> Output {
        let stages = self.stages();
        let sessions = Arc::clone(&self.session_handles);
        let moves = Arc::clone(&self.state.moves);
        let progress = Arc::clone(&self.progress);
        Output::new(stages, sessions, moves, progress, self.replay)
    }

    pub(crate) fn stages(&self) -> Stages {
        Stages {
            limits: OutputLimits::new(
                Arc::clone(&self.limits),
                Arc::clone(&self.session_handles),
                Arc::clone(&self.log),
            ),
            addressed: AddressedReader::new(
                Arc::clone(&self.session_handles),
                Arc::clone(&self.retained),
                Arc::clone(&self.state.backlogs),
                Arc::clone(&self.backlog_queues),
                Arc::clone(&self.returns),
                self.replay,
            ),
            sender: Arc::clone(&self.sender),
            store: Arc::clone(&self.store),
            pick_log: PickLog::new(
                Arc::clone(&self.log),
                Arc::clone(&self.members),
                Arc::clone(&self.state.backlogs),
                Arc::clone(&self.returns),
                self.replay,
            ),
            returns: Arc::clone(&self.returns),
        }
    }

    pub(crate) fn mover(&self) -> Mover {
        Mover {
            session_handles: Arc::clone(&self.session_handles),
            subscriptions: Arc::clone(&self.subscriptions),
            members: Arc::clone(&self.members),
            backlogs: Arc::clone(&self.state.backlogs),
            backlog_queues: Arc::clone(&self.backlog_queues),
            moves: Arc::clone(&self.state.moves),
            returns: Arc::clone(&self.returns),
            progress: Arc::clone(&self.progress),
            log: Arc::clone(&self.log),
            session_queues: Arc::clone(&self.queues.session),
            appender: Arc::clone(&self.queues.append),
        }
    }

    fn local_routing(&self) -> LocalRouting {
        LocalRouting {
            log: Arc::clone(&self.log),
            dedup: Arc::clone(&self.state.dedup),
            progress: Arc::clone(&self.progress),
            backlogs: Arc::clone(&self.state.backlogs),
            groups: GroupRedelivery::new(self.mover()),
        }
    }

    fn routing(&self, config: &Config) -> Routing {
        let group_quota = GroupQuota::new(Arc::clone(&self.subscriptions), None);
        let unlogged = UnloggedSender::new(
            Arc::clone(&self.session_handles),
            Arc::clone(&self.subscriptions),
            Arc::clone(&self.sender),
        );
        Routing {
            session_handles: Arc::clone(&self.session_handles),
            subscriptions: Arc::clone(&self.subscriptions),
            retained: Arc::clone(&self.retained),
            delayed: DelayedMessages::new(config.delayed_max_bytes),
            live_messages: Arc::clone(&self.live_messages),
            limits: Arc::clone(&self.limits),
            group_quota: Arc::new(group_quota),
            unlogged: Arc::new(unlogged),
            refill_limit: self.refill_limit,
        }
    }
}
