//! Builds the pipeline at startup. It chooses the parts for a single node or for a cluster.

use std::sync::Arc;

use sluice_delivery::SessionHandles;
use sluice_storage::{Committed, LogOffset, PublishLog, QueueHandles, StorageError, Stores};

use crate::addressed::decisions::{Decisions, StoredDecisions};
use crate::config::Config;
use crate::dedup::deduplicator::Deduplicator;
use crate::dedup::filter::DuplicateFilter;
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
use crate::output::cluster::ClusterOutput;
use crate::output::direct::DirectSender;
use crate::output::engine::Output;
use crate::output::failover::lost_queues::LostQueues;
use crate::output::failover::takeover::ClusterRouting;
use crate::output::limits::OutputLimits;
use crate::output::local::LocalOutput;
use crate::output::picks::PickLog;
use crate::output::queue_writer::QueueWriter;
use crate::output::stages::Stages;
use crate::output::store::QueueStore;
use crate::ownership::{Ownership, SingleNode};
use crate::progress::Progress;
use crate::rate_limits::RateLimits;
use crate::replay::Replay;
use crate::retained::RetainedTable;
use crate::subscriptions::shared_group::Eligible;
use crate::subscriptions::shares::SharedSubscriptions;
use crate::subscriptions::table::Subscriptions;
use crate::unlogged::UnloggedSender;

/// The parts of routing that other crates use. Each user keeps only those that it needs.
pub struct Routing {
    pub session_handles: Arc<SessionHandles>,
    pub subscriptions: Arc<Subscriptions>,
    pub retained: Arc<RetainedTable>,
    pub dedup: Arc<Deduplicator>,
    pub progress: Arc<Progress>,
    pub live_messages: Arc<LiveMessages>,
    pub limits: Arc<RateLimits>,
    pub backlogs: Arc<GroupBacklogs>,
    pub queue_writer: Arc<QueueWriter>,
    pub groups: GroupRedelivery,
    pub group_quota: Arc<GroupQuota>,
    pub unlogged: Arc<UnloggedSender>,
    /// Retained messages and messages from backlogs are added to a client's queue only while it has
    /// fewer messages than this.
    pub refill_limit: u64,
}

impl Routing {
    /// Restores the state of the last commit. The caller loads the tables, and then starts the
    /// dispatcher.
    pub fn new(
        config: &Config,
        stores: &Stores,
        committed: &Committed,
        limits: Arc<RateLimits>,
        refill_limit: u64,
    ) -> Result<(Self, Dispatcher), StorageError> {
        let log_end = stores.log.end(committed.position.partition).offset;
        let engine = Engine::of(stores);
        let assembly =
            Assembly::new(config, stores, engine, committed, log_end, limits, refill_limit)?;
        Ok((assembly.routing(), assembly.dispatcher()))
    }
}

pub(crate) enum Engine {
    SingleNode,
    Cluster(Arc<ClusterRouting>),
}

impl Engine {
    pub(crate) fn of(stores: &Stores) -> Self {
        match &stores.peers {
            None => Self::SingleNode,
            Some(peers) => Self::Cluster(Arc::new(ClusterRouting::new(Arc::clone(peers)))),
        }
    }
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
    pub(crate) log: Arc<dyn PublishLog>,
    pub(crate) queues: QueueHandles,
    pub(crate) queue_writer: Arc<QueueWriter>,
    pub(crate) state: DurableState,
    stored_decisions: StoredDecisions,
    engine: Engine,
    ownership: Arc<dyn Ownership>,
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
        stores: &Stores,
        engine: Engine,
        committed: &Committed,
        log_end: LogOffset,
        limits: Arc<RateLimits>,
        refill_limit: u64,
    ) -> Result<Self, StorageError> {
        let Stores { log, queues, .. } = stores;
        let (state, stored_decisions) = DurableState::decode(committed, log_end)?;
        state.moves.unacknowledged_without_queue.lower_limit(config.shared_unacknowledged_bytes);
        let replay = Replay::below(log_end);
        let progress = Arc::new(Progress::starting_at(committed.position));
        let ownership: Arc<dyn Ownership> = match &engine {
            Engine::SingleNode => Arc::new(SingleNode),
            Engine::Cluster(cluster) => Arc::clone(cluster) as _,
        };

        let session_handles = Arc::new(SessionHandles::default());
        let shares =
            SharedSubscriptions::new(config.shared_policy, config.shared_skip_non_writable_apps);
        let subscriptions = Arc::new(
            Subscriptions::new(Arc::clone(&session_handles)).with_shared(Arc::new(shares)),
        );
        let retained = RetainedTable::new(config.retained_max_count, config.retained_max_bytes);
        let members = Arc::new(GroupMembers::new(
            Arc::clone(&session_handles),
            Arc::clone(&subscriptions),
            Arc::clone(&state.backlogs),
            Arc::clone(&ownership),
            Arc::clone(&queues.inspect),
            refill_limit,
        ));
        let returns = Returns::new(Arc::clone(&members), Arc::clone(&state.moves), Arc::clone(log));

        let appender = || Arc::clone(&queues.append);
        let backlog_queues = Arc::new(BacklogQueues::new(Arc::clone(&state.backlogs), appender()));
        let store = Arc::new(QueueStore::new(appender(), Arc::clone(&backlog_queues)));
        let lost_queues = LostQueues::new(appender(), Arc::clone(&session_handles));
        let queue_writer =
            QueueWriter::new(Arc::clone(&store), lost_queues, Arc::clone(&progress), replay);
        let sender = DirectSender::new(Arc::clone(&limits), Arc::clone(&ownership), replay);
        Ok(Self {
            session_handles,
            subscriptions,
            retained: Arc::new(retained),
            progress,
            backlog_queues,
            returns: Arc::new(returns),
            log: Arc::clone(log),
            queues: queues.clone(),
            queue_writer: Arc::new(queue_writer),
            state,
            stored_decisions,
            engine,
            ownership,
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
        let mut decisions = match self.engine {
            Engine::SingleNode => Decisions::default(),
            Engine::Cluster(_) => Decisions::for_cluster(),
        };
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
            Arc::clone(&self.ownership),
            self.eligible,
            self.replay,
        );
        Matcher::new(
            Arc::clone(&self.session_handles),
            Arc::clone(&self.subscriptions),
            self.duplicate_filter(),
            groups,
            Arc::clone(&self.live_messages),
            Arc::clone(&self.ownership),
            self.replay,
        )
    }

    pub(crate) fn duplicate_filter(&self) -> DuplicateFilter {
        let dedup = Arc::clone(&self.state.dedup);
        match self.engine {
            Engine::SingleNode => DuplicateFilter::new(dedup),
            Engine::Cluster(_) => {
                DuplicateFilter::with_late_publishes(dedup, Arc::clone(&self.session_handles))
            }
        }
    }

    pub(crate) fn output(&self) -> Output {
        let stages = self.stages();
        let sessions = Arc::clone(&self.session_handles);
        let moves = Arc::clone(&self.state.moves);
        let progress = Arc::clone(&self.progress);
        match &self.engine {
            Engine::SingleNode => {
                Output::Local(LocalOutput::new(stages, sessions, moves, progress, self.replay))
            }
            Engine::Cluster(cluster) => Output::Cluster(ClusterOutput::new(
                stages,
                sessions,
                moves,
                progress,
                self.replay,
                Arc::clone(cluster),
                Arc::clone(&self.queue_writer),
            )),
        }
    }

    pub(crate) fn stages(&self) -> Stages {
        Stages {
            limits: OutputLimits::new(
                Arc::clone(&self.limits),
                Arc::clone(&self.session_handles),
                Arc::clone(&self.ownership),
                Arc::clone(&self.log),
            ),
            addressed: AddressedReader::new(
                Arc::clone(&self.session_handles),
                Arc::clone(&self.retained),
                Arc::clone(&self.state.backlogs),
                Arc::clone(&self.backlog_queues),
                Arc::clone(&self.state.moves),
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
            ownership: Arc::clone(&self.ownership),
            members: Arc::clone(&self.members),
            backlogs: Arc::clone(&self.state.backlogs),
            backlog_queues: Arc::clone(&self.backlog_queues),
            moves: Arc::clone(&self.state.moves),
            returns: Arc::clone(&self.returns),
            progress: Arc::clone(&self.progress),
            log: Arc::clone(&self.log),
            session_queues: Arc::clone(&self.queues.session),
            appender: Arc::clone(&self.queues.append),
            inspector: Arc::clone(&self.queues.inspect),
            eligible: self.eligible,
            is_clustered: matches!(self.engine, Engine::Cluster(_)),
        }
    }

    fn routing(&self) -> Routing {
        let max_filter_bytes = match self.engine {
            Engine::SingleNode => None,
            Engine::Cluster(_) => Some(GROUP_FILTERS_BYTES),
        };
        let group_quota = GroupQuota::new(
            Arc::clone(&self.subscriptions),
            Arc::clone(&self.state.backlogs),
            max_filter_bytes,
        );
        let unlogged = UnloggedSender::new(
            Arc::clone(&self.session_handles),
            Arc::clone(&self.subscriptions),
            Arc::clone(&self.sender),
        );
        Routing {
            session_handles: Arc::clone(&self.session_handles),
            subscriptions: Arc::clone(&self.subscriptions),
            retained: Arc::clone(&self.retained),
            dedup: Arc::clone(&self.state.dedup),
            progress: Arc::clone(&self.progress),
            live_messages: Arc::clone(&self.live_messages),
            limits: Arc::clone(&self.limits),
            backlogs: Arc::clone(&self.state.backlogs),
            queue_writer: Arc::clone(&self.queue_writer),
            groups: GroupRedelivery::new(self.mover()),
            group_quota: Arc::new(group_quota),
            unlogged: Arc::new(unlogged),
            refill_limit: self.refill_limit,
        }
    }
}
