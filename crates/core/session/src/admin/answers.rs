//! Answers questions about the sessions of this node. Questions and answers are JSON, so that
//! nodes of different releases understand each other.

use std::cmp::Reverse;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sluice_events::history::Traffic;
use sluice_mqtt::ClientId;
use sluice_security::{ClientMatcher, ClientSelector};
use sluice_storage::Erasures;
use sluice_telemetry::{clock, drop_stats};
use sluice_tenants::{TenantState, Tenants};

use super::empty_queue::QueueEmptier;
use super::rewrite_node::{Order, RewriteNode};
use super::trace_node::{self, TraceRead};
use crate::client::conn::{Conn, mount_of};
use crate::dependencies::Dependencies;
use crate::publish::flow::FlowControl;
use crate::row::will::WillView;
use crate::state::registry::Registry;
use crate::subscribe::change::Subscribing;
use crate::subscribe::edit::SubscriptionEdit;
use crate::trace::traces::Traces;

/// A node reports only this many of the backlogs in its memory: the largest.
const MAX_BACKLOGS: usize = 500;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Question {
    /// Answered with an `Option<ClientState>`.
    State { client_id: String },
    /// Answered with a `Result<Emptied, SessionError>`.
    EmptyQueue { client_id: String },
    /// Answered with a `Result<(), EditError>`.
    EditSubscriptions { client_id: String, edit: SubscriptionEdit },
    /// Answered with an `Option<bool>` for each client.
    MayReceive { topic: String, client_ids: Vec<String> },
    /// Answered with the number of selected connections.
    Count(Box<ClientSelector>),
    /// Answered with the IDs and the backlogs of clients that have no queue.
    BacklogsInMemory,
    /// Answered with a `Vec<SlowedPublisher>`.
    SlowedPublishers,
    /// Answered with a `Result<Done, Refusal>`.
    Rewrite(Order),
    /// Answered with whether the node knows that the tenant is being deleted.
    IsDeleting { tenant: String },
    /// Answered with an `ErasureState`.
    Erasure { tenant: String },
    /// Answered with a `Result<TracePage, TooManyTraces>`.
    ReadTrace(TraceRead),
    /// Answered with null.
    StopTrace { id: u64 },
}

/// What a node knows about the erasure of a tenant's messages, in Unix milliseconds.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct ErasureState {
    pub(super) now_ms: u64,
    pub(super) erased_before_ms: u64,
}

/// The details that only the node of a session knows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientState {
    pub connection: Option<ConnectionState>,
    pub will: Option<WillView>,
    /// The name of the credential of the last login.
    pub credential: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionState {
    pub listener: String,
    pub traffic: Traffic,
    pub in_flight: u16,
    pub receive_maximum: u16,
    pub unsent_bytes: usize,
    pub sending_paused: bool,
    pub reading_paused: bool,
    /// The backlog, if the session has no queue.
    pub messages_in_memory: Option<u64>,
}

impl ConnectionState {
    fn of(conn: &Conn) -> Self {
        let outbox = conn.outbox.status();
        Self {
            listener: conn.peer.listener.to_string(),
            traffic: conn.traffic(),
            in_flight: outbox.in_flight,
            receive_maximum: outbox.receive_maximum,
            unsent_bytes: outbox.buffered,
            sending_paused: outbox.paused,
            reading_paused: conn.is_read_paused(),
            messages_in_memory: conn.messages_in_memory(),
        }
    }
}

pub(crate) struct Answers {
    registry: Arc<Registry>,
    subscribing: Arc<Subscribing>,
    emptier: QueueEmptier,
    rewrites: RewriteNode,
    tenants: Arc<Tenants>,
    erasures: Erasures,
    flow: Arc<FlowControl>,
    traces: Arc<Traces>,
}

impl Answers {
    pub(crate) fn new(
        dependencies: &Dependencies,
        registry: &Arc<Registry>,
        subscribing: &Arc<Subscribing>,
        emptier: QueueEmptier,
        rewrites: RewriteNode,
        flow: &Arc<FlowControl>,
        traces: Arc<Traces>,
    ) -> Arc<Self> {
        Arc::new(Self {
            registry: Arc::clone(registry),
            subscribing: Arc::clone(subscribing),
            emptier,
            rewrites,
            tenants: Arc::clone(dependencies.security.tenants()),
            erasures: dependencies.erasures.clone(),
            flow: Arc::clone(flow),
            traces,
        })
    }

    /// Cancel safe: no.
    pub(super) async fn answer(self: Arc<Self>, question: Question) -> Vec<u8> {
        match question {
            Question::State { client_id } => encode(&self.state(&client_id).await),
            Question::EmptyQueue { client_id } => {
                encode(&self.emptier.empty(&ClientId::new(&client_id)).await)
            }
            Question::EditSubscriptions { client_id, edit } => {
                encode(&self.subscribing.edit(&ClientId::new(&client_id), &edit).await)
            }
            Question::MayReceive { topic, client_ids } => {
                let may_receive = move |client_id: &String| self.may_receive(client_id, &topic);
                blocking(move || client_ids.iter().map(may_receive).collect::<Vec<_>>()).await
            }
            Question::Rewrite(order) => encode(&self.rewrites.execute(order).await),
            Question::IsDeleting { tenant } => {
                let state = self.tenants.get(&tenant).map(|tenant| tenant.state());
                encode(&(state == Some(TenantState::Deleting)))
            }
            Question::Erasure { tenant } => blocking(move || self.erasure(&tenant)).await,
            Question::ReadTrace(read) => {
                encode(&trace_node::read(&self.traces, &self.registry, read).await)
            }
            Question::StopTrace { id } => {
                self.traces.stop(id);
                encode(&())
            }
            Question::Count(selector) => blocking(move || self.count(*selector)).await,
            Question::BacklogsInMemory => blocking(move || self.backlogs_in_memory()).await,
            Question::SlowedPublishers => blocking(move || self.flow.slowed_publishers()).await,
        }
    }

    async fn state(&self, client_id: &str) -> Option<ClientState> {
        let mut locked = self.registry.lock(&ClientId::new(client_id)).await;
        let session = locked.session().as_ref()?;
        Some(ClientState {
            connection: session.conn.as_deref().map(ConnectionState::of),
            will: session.will.as_ref().map(|will| will.view()),
            credential: session.grant.as_ref().and_then(|grant| grant.credential_name()),
        })
    }

    fn erasure(&self, tenant: &str) -> ErasureState {
        // Gives the latest drops their time, so that an erasure up to now covers them.
        drop_stats::flush();
        ErasureState { now_ms: clock::wall_ms(), erased_before_ms: self.erasures.of_tenant(tenant) }
    }

    fn may_receive(&self, client_id: &str, topic: &str) -> Option<bool> {
        self.registry.read_blocking(&ClientId::new(client_id), |session| match &session.conn {
            Some(conn) => Some(conn.outbox.may_receive(topic)),
            None => session.grant.as_ref().map(|grant| {
                mount_of(Some(grant)).own_topic(topic).is_some_and(|own| grant.may_receive(own))
            }),
        })?
    }

    fn count(&self, selector: ClientSelector) -> usize {
        let matcher = ClientMatcher::new(selector);
        let is_selected = |conn: &Arc<Conn>| {
            let address = conn.peer.address.map(|address| address.ip());
            let username = conn.unverified_username.as_deref();
            matcher.matches(conn.client_id.as_str(), username, address, conn.grant.as_deref())
        };
        self.registry.connections().filter(is_selected).count()
    }

    fn backlogs_in_memory(&self) -> Vec<(String, u64)> {
        let backlog = |conn: Arc<Conn>| {
            let messages = conn.messages_in_memory().filter(|messages| *messages > 0)?;
            Some((conn.client_id.to_string(), messages))
        };
        let mut backlogs: Vec<_> = self.registry.connections().filter_map(backlog).collect();
        backlogs.sort_unstable_by_key(|(_, messages)| Reverse(*messages));
        backlogs.truncate(MAX_BACKLOGS);
        backlogs
    }
}

pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).unwrap_or_default()
}

async fn blocking<T: Serialize>(work: impl FnOnce() -> T + Send + 'static) -> Vec<u8> {
    tokio::task::spawn_blocking(move || encode(&work())).await.unwrap_or_default()
}
