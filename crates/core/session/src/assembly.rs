//! Creates the components of this crate and connects them, once at startup. This is also where the
//! engine is chosen.

use std::sync::Arc;

use sluice_events::history::History;
use sluice_events::system_topics::SystemTopics;
use sluice_routing::{LiveMessages, Router};
use sluice_rules::RuleStore;
use sluice_security::Judge;

use crate::admin::answers::Answers;
use crate::admin::empty_queue::QueueEmptier;
use crate::admin::inspector::ClientInspector;
use crate::admin::nodes::Nodes;
use crate::admin::rewrite_node::RewriteNode;
use crate::admin::rewrites::RewriteEditor;
use crate::admin::shares::Shares;
use crate::admin::tenant_data::TenantData;
use crate::admin::views::SessionViews;
use crate::claim::cluster::ClusterClaims;
use crate::claim::connect::Connector;
use crate::claim::ownership::Ownership;
use crate::claim::protocol::Claims;
use crate::claim::single_node::SingleNodeClaims;
use crate::claim::store::ClaimStore;
use crate::config::Config;
use crate::connection::checks::ConnectionChecks;
use crate::connection::handshake::Handshakes;
use crate::connection::task::Connections;
use crate::dependencies::Dependencies;
use crate::directory::Directory;
use crate::drain::Drain;
use crate::engine::Engine;
use crate::engine::cluster::Cluster;
use crate::engine::single_node::SingleNode;
use crate::integrations::IntegrationSessions;
use crate::lifecycle::commands::SessionCommands;
use crate::lifecycle::groups::GroupMembers;
use crate::lifecycle::loading::Loader;
use crate::lifecycle::transitions::Lifecycle;
use crate::lifecycle::wall_clock::ClockCheck;
use crate::lifecycle::wills::Wills;
use crate::orphan_topics::OrphanTopics;
use crate::publish::flow::{FlowControl, LogMonitor};
use crate::publish::inbound::Publishing;
use crate::publish::server::ServerPublisher;
use crate::readiness::{Readiness, Rejections};
use crate::retained::RetainedMessages;
use crate::state::events::Events;
use crate::state::quotas::checks::TenantQuotas;
use crate::state::registry::Registry;
use crate::subscribe::change::Subscribing;
use crate::trace::traces::Traces;

/// The components that `Sessions` starts or hands out. No component has access to this struct.
pub(crate) struct Components {
    pub(crate) config: Config,
    pub(crate) judge: Arc<Judge>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) drain: Arc<Drain>,
    pub(crate) members: Arc<GroupMembers>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) publishing: Arc<Publishing>,
    pub(crate) connections: Arc<Connections>,
    pub(crate) loader: Loader,
    pub(crate) readiness: Readiness,
    pub(crate) checks: Arc<ConnectionChecks>,
    pub(crate) log_monitor: Arc<LogMonitor>,
    pub(crate) clock_check: Arc<ClockCheck>,
    pub(crate) ownership: Option<Arc<Ownership>>,
    pub(crate) views: Arc<SessionViews>,
    pub(crate) commands: Arc<SessionCommands>,
    pub(crate) inspector: ClientInspector,
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) events: Arc<Events>,
    pub(crate) rules: Arc<RuleStore>,
    pub(crate) rewrites: RewriteEditor,
    pub(crate) shares: Arc<Shares>,
    pub(crate) tenant_data: TenantData,
    pub(crate) retained: Arc<RetainedMessages>,
    pub(crate) publisher: Arc<ServerPublisher>,
    pub(crate) integrations: Arc<IntegrationSessions>,
    pub(crate) orphan_topics: Option<Arc<OrphanTopics>>,
    pub(crate) history: Arc<History>,
    pub(crate) system_topics: Arc<SystemTopics>,
    pub(crate) live_messages: Arc<LiveMessages>,
    #[cfg(test)]
    pub(crate) flow: Arc<FlowControl>,
    pub(crate) subscribing: Arc<Subscribing>,
    pub(crate) directory: Option<Arc<Directory>>,
}

/// The components that are built differently for a single node and for a cluster.
struct EngineParts {
    engine: Arc<dyn Engine>,
    store: Arc<dyn ClaimStore>,
    lifecycle: Arc<Lifecycle>,
    directory: Option<Arc<Directory>>,
}

fn choose_engine(
    deps: &Dependencies,
    registry: &Arc<Registry>,
    members: &Arc<GroupMembers>,
    publisher: &Arc<ServerPublisher>,
    events: &Arc<Events>,
    drain: &Arc<Drain>,
) -> EngineParts {
    let new_lifecycle =
        |engine, wills| Lifecycle::new(deps, registry, engine, members, wills, events, drain);
    match &deps.router {
        Router::Local(local) => {
            let single_node = SingleNode::new(deps, &local.log, registry, drain);
            let engine = Arc::clone(&single_node) as Arc<dyn Engine>;
            let lifecycle = new_lifecycle(&engine, Some(Wills::new(deps, publisher, drain)));
            let store = SingleNodeClaims::new(deps, single_node, &lifecycle);
            EngineParts { engine, store, lifecycle, directory: None }
        }
        Router::Cluster(_) => {
            let peers = deps.peers.as_ref().expect("a cluster node has peers");
            let shares = Arc::clone(&registry.quotas().shares);
            let directory = Arc::new(Directory::new(Arc::clone(peers), &deps.config, shares));
            let engine: Arc<dyn Engine> = Cluster::new(deps, registry, &directory);
            let lifecycle = new_lifecycle(&engine, None);
            let store = ClusterClaims::new(deps, &directory);
            EngineParts { engine, store, lifecycle, directory: Some(directory) }
        }
    }
}

pub(crate) fn assemble(deps: &Dependencies) -> Components {
    let rejections = Arc::new(Rejections::default());
    let events = Events::new(deps);
    let registry = Arc::new(Registry::new(TenantQuotas::new(deps, &events), deps.peers.is_none()));
    let drain = Drain::new(&registry, deps.peers.clone());
    let flow = FlowControl::new(deps);
    let publisher = ServerPublisher::new(deps, &flow, registry.quotas());
    let members = GroupMembers::new(deps, &registry);
    let EngineParts { engine, store, lifecycle, directory } =
        choose_engine(deps, &registry, &members, &publisher, &events, &drain);

    let claims = Claims::new(deps, &store, &engine, &registry, &lifecycle, &members);
    let connector =
        Connector::new(deps, &claims, &engine, &registry, &lifecycle, &members, &rejections);
    let traces = Traces::new(&deps.node.0);
    let publishing = Publishing::new(deps, &flow, &events, registry.quotas());
    let subscribing = Subscribing::new(deps, &registry, &engine, &members, &events, &flow);
    let handshakes = Handshakes::new(deps, &drain, &events, &subscribing, &traces, connector);
    let connections =
        Connections::new(deps, handshakes, &publishing, &flow, &subscribing, &lifecycle, &events);
    let commands = SessionCommands::new(deps, &registry, &engine, &lifecycle);
    let emptier = QueueEmptier::new(&registry, &deps.queues.session, &events, &deps.journal);
    let rewrite_node = RewriteNode::new(deps, &registry, &subscribing);
    let answers = Answers::new(deps, &registry, &subscribing, emptier, rewrite_node, &flow, traces);
    let nodes = Nodes::new(deps, answers);
    Components {
        config: deps.config.clone(),
        judge: Arc::clone(&deps.security.judge),
        loader: Loader::new(deps, &registry, &engine, &lifecycle, flow.waiting_wills()),
        readiness: Readiness::new(deps, &flow, &rejections),
        checks: ConnectionChecks::new(deps, &registry, &drain, &flow),
        log_monitor: LogMonitor::new(deps, &flow),
        clock_check: ClockCheck::new(&registry, &engine),
        ownership: directory.as_ref().map(|directory| {
            Ownership::new(deps, directory, &registry, &lifecycle, &engine, &claims, &events)
        }),
        views: SessionViews::new(deps, &registry, &engine),
        inspector: ClientInspector::new(deps, &registry, &engine, &nodes),
        rules: Arc::clone(&deps.rules),
        rewrites: RewriteEditor::new(deps, &engine, &nodes, &subscribing),
        shares: Shares::new(deps),
        tenant_data: TenantData::new(deps, &engine, &commands, &nodes),
        retained: RetainedMessages::new(deps),
        integrations: IntegrationSessions::new(deps, &registry, &engine, &claims, &commands),
        orphan_topics: directory.as_ref().map(|directory| OrphanTopics::new(deps, directory)),
        history: Arc::clone(&deps.history),
        system_topics: Arc::clone(&deps.system_topics),
        live_messages: Arc::clone(&deps.live_messages),
        registry,
        engine,
        drain,
        members,
        lifecycle,
        publishing,
        connections,
        commands,
        nodes,
        events,
        publisher,
        #[cfg(test)]
        flow,
        subscribing,
        directory,
    }
}
