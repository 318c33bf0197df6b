//! Changes the rewrite rules, and moves the existing subscriptions with them. The node that gets
//! the request coordinates these steps:
//!
//! 1. All nodes learn both lists. From now on, a SUBSCRIBE stores the filters of both.
//! 2. Each session gets its new filters beside the old ones.
//! 3. The rules are saved.
//! 4. All nodes confirm that they have stored their last message under the old rules.
//! 5. Each session loses its old filters.
//!
//! A failure at any point leaves each subscription with the filter of the rules in force. So no
//! progress is stored and nothing is undone: the next change removes the surplus filters.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use sluice_mqtt::ClientId;
use sluice_rules::{Edit, Kind, RewriteChange, RuleStore, SaveError, checked_row};
use sluice_storage::{NodeId, is_integration};
use sluice_telemetry::{clock, fail_point};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::answers::Question;
use super::drained_groups::DrainedGroups;
use super::nodes::Nodes;
use super::rewrite_holders::{Bindings, Findings, Holders};
use super::rewrite_node::{Done, Order, Refusal, change_to};
use crate::dependencies::Dependencies;
use crate::engine::Engine;
use crate::subscribe::change::Subscribing;
use crate::subscribe::moves::impact::{AffectedList, Impact};
use crate::subscribe::moves::steps::Step;
use crate::subscribe::transition::TransitionId;

/// The number and the total length of the client IDs in one order.
const PAGE_LEN: usize = 256;
const PAGE_BYTES: usize = 64 << 10;
/// How long to wait for an earlier change, or for a session that is changing its node.
const PATIENCE: Duration = Duration::from_secs(15);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

#[derive(Debug, thiserror::Error)]
pub enum RewriteError {
    #[error(transparent)]
    Save(#[from] SaveError),
    #[error("another change of the rewrite rules is in progress")]
    OtherChange,
    #[error("node {0} does not answer, or is not ready")]
    Node(String),
    #[error("the session of {0:.128} cannot be reached or stored")]
    Session(String),
}

/// What a change does, or would do.
#[derive(Debug, Default)]
pub struct RewriteReport {
    pub rules: Vec<Value>,
    /// The rule that is added or removed.
    pub subject: Option<Value>,
    pub moved: AffectedList,
    pub staying: AffectedList,
    pub warnings: Vec<String>,
}

pub struct RewriteEditor {
    node: NodeId,
    rules: Arc<RuleStore>,
    engine: Arc<dyn Engine>,
    nodes: Arc<Nodes>,
    subscribing: Arc<Subscribing>,
    holders: Arc<Holders>,
    drained: DrainedGroups,
    /// Previews take turns too, because each visits all sessions.
    turn: Mutex<()>,
}

impl RewriteEditor {
    pub(crate) fn new(
        dependencies: &Dependencies,
        engine: &Arc<dyn Engine>,
        nodes: &Arc<Nodes>,
        subscribing: &Arc<Subscribing>,
    ) -> Self {
        Self {
            node: dependencies.node.clone(),
            rules: Arc::clone(&dependencies.rules),
            engine: Arc::clone(engine),
            nodes: Arc::clone(nodes),
            subscribing: Arc::clone(subscribing),
            holders: Arc::new(Holders::new(dependencies, subscribing)),
            drained: DrainedGroups::new(dependencies),
            turn: Mutex::default(),
        }
    }

    pub async fn preview(
        &self,
        edit: Edit,
        bindings: Bindings,
    ) -> Result<RewriteReport, RewriteError> {
        let _turn = timeout(PATIENCE, self.turn.lock()).await.or(Err(RewriteError::OtherChange))?;
        let old = self.rules.current().list(Kind::Rewrite).to_vec();
        let (report, change) = self.prepare(old, edit).await?;
        let order = |clients| Order::Preview { new: report.rules.clone(), clients };
        let (impact, integrations) = self.visit_all(order).await?;
        let drained = self.drained.among(impact.groups.keys().collect()).await;
        Ok(self
            .complete(report, Findings { change, impact, integrations, drained, bindings })
            .await)
    }

    /// After an error other than [`SaveError::NotConfirmed`], the rules are unchanged.
    /// Cancel safe: no.
    pub async fn save(
        &self,
        edit: Edit,
        bindings: Bindings,
    ) -> Result<RewriteReport, RewriteError> {
        let _turn = timeout(PATIENCE, self.turn.lock()).await.or(Err(RewriteError::OtherChange))?;
        let id = TransitionId { coordinator: self.node.0.to_string(), began_ms: clock::wall_ms() };
        let result = self.run_steps(&id, edit, bindings).await;
        drop(self.order(Order::End { id }).await);
        result
    }

    async fn run_steps(
        &self,
        id: &TransitionId,
        edit: Edit,
        bindings: Bindings,
    ) -> Result<RewriteReport, RewriteError> {
        let old = self.rules.current().list(Kind::Rewrite).to_vec();
        let (mut report, change) = self.prepare(old.clone(), edit).await?;
        let new = report.rules.clone();
        self.order(Order::Begin { id: id.clone(), old: old.clone(), new: new.clone() }).await?;
        // Once this node has read a row of its own, it knows all sessions from before step 1.
        self.rules.edit(Kind::Rewrite, Edit::Replace(old.clone())).await?;
        let add = |clients| Order::Move { id: id.clone(), step: Step::AddNew, clients };
        let (mut impact, integrations) = self.visit_all(add).await?;
        fail_point::hit("rewrite.added");
        self.rules.edit(Kind::Rewrite, Edit::Replace(new.clone())).await?;
        fail_point::hit("rewrite.saved");
        let removed = self.remove_old(id, new, &mut impact).await;
        let is_finished = removed.is_ok();
        let drained = removed.unwrap_or_else(|error| {
            tracing::warn!(%error, "the rewrite rules are saved, but the move is unfinished");
            report.warnings.push(format!(
                "The rules are saved, but the move is unfinished: {error}. Save them again."
            ));
            BTreeSet::new()
        });
        let report = self
            .complete(report, Findings { change, impact, integrations, drained, bindings })
            .await;
        if let Some(clients) = report.staying.holders().filter(|_| is_finished) {
            // Without this note, explain only considers more messages.
            drop(self.rules.note_holders(&old, clients).await);
        }
        Ok(report)
    }

    /// Returns the groups that their members have left. Adds to `impact` what has come up since.
    async fn remove_old(
        &self,
        id: &TransitionId,
        new: Vec<Value>,
        impact: &mut Impact,
    ) -> Result<BTreeSet<String>, RewriteError> {
        self.order(Order::Settle { id: id.clone(), new }).await?;
        let drained = self.drained.among(impact.groups.keys().collect()).await;
        let step = Step::RemoveOld { drained_groups: drained.clone() };
        let remove = |clients| Order::Move { id: id.clone(), step: step.clone(), clients };
        // New subscriptions must stop getting both filters before the sessions are listed.
        self.order(remove(Vec::new())).await?;
        let (late, _) = self.visit_all(remove).await?;
        impact.groups.extend(late.groups);
        impact.staying.merge(late.staying);
        Ok(drained)
    }

    async fn prepare(
        &self,
        mut rules: Vec<Value>,
        edit: Edit,
    ) -> Result<(RewriteReport, Arc<RewriteChange>), SaveError> {
        let subject = edit.apply(&mut rules)?;
        let change = change_to(&self.rules, rules.clone()).await;
        let check = move || {
            checked_row(Kind::Rewrite, rules.clone())?;
            let change = change.ok_or(SaveError::NotConfirmed)?;
            let warnings = change.warnings();
            Ok((RewriteReport { rules, subject, warnings, ..RewriteReport::default() }, change))
        };
        spawn_blocking(check).await.unwrap_or(Err(SaveError::NotConfirmed))
    }

    /// Fails unless all nodes execute the order.
    async fn order(&self, order: Order) -> Result<Vec<Done>, RewriteError> {
        let answers = self.nodes.ask_all(Question::Rewrite(order)).await.into_iter();
        let result = |(node, answer)| match answer {
            Some(Ok(done)) => Ok(done),
            Some(Err(Refusal::OtherChange)) => Err(RewriteError::OtherChange),
            Some(Err(Refusal::NotReady)) | None => Err(RewriteError::Node(node)),
        };
        answers.map(result).collect()
    }

    /// Has each client handled by its node. Also returns the sessions of integrations, whose filters
    /// belong to their configuration.
    async fn visit_all(
        &self,
        order: impl Fn(Vec<String>) -> Order,
    ) -> Result<(Impact, Vec<ClientId>), RewriteError> {
        let (mut impact, mut integrations, mut after) = (Impact::default(), vec![], String::new());
        loop {
            let (mut page, mut bytes) = (self.engine.clients_after(&after, PAGE_LEN), 0);
            page.retain(|client_id| {
                bytes += client_id.as_str().len();
                bytes <= PAGE_BYTES
            });
            let Some(last) = page.last() else { return Ok((impact, integrations)) };
            after = last.to_string();
            integrations.extend(page.extract_if(.., |id| is_integration(id.as_str())));
            let deadline = Instant::now() + PATIENCE;
            loop {
                let (names, mut handled) = (page.iter().map(ToString::to_string), BTreeSet::new());
                let next = order(names.collect());
                for done in self.order(next).await? {
                    handled.extend(done.clients.iter().filter_map(|at| page.get(*at).cloned()));
                    impact.append(done.impact);
                }
                page.retain(|id| !handled.contains(id) && !self.subscribing.filters(id).is_empty());
                match page.first() {
                    None => break,
                    Some(_) if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
                    Some(client_id) => return Err(RewriteError::Session(client_id.to_string())),
                }
            }
        }
    }

    /// Adds the entries that belong to no client's session.
    async fn complete(&self, mut report: RewriteReport, found: Findings) -> RewriteReport {
        let holders = Arc::clone(&self.holders);
        match spawn_blocking(move || holders.check(found)).await {
            Ok(impact) => (report.moved, report.staying) = (impact.moved, impact.staying),
            Err(_) => report.warnings.push("Sluice could not check who is affected.".to_owned()),
        }
        report
    }
}
