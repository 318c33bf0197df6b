//! Takes a question to the node that can answer it, which may be this one.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use sluice_storage::{NodeId, Peers};
use sluice_telemetry::task;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::answers::{Answers, Question, encode};
use super::empty_queue::TIME_LIMIT;
use crate::dependencies::Dependencies;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// The questions that a node works on at the same time. Further ones wait.
const MAX_QUESTIONS: usize = 16;

pub(crate) struct Nodes {
    own: NodeId,
    peers: Option<Arc<Peers>>,
    answers: Arc<Answers>,
    permits: Arc<Semaphore>,
}

impl Nodes {
    pub(crate) fn new(dependencies: &Dependencies, answers: Arc<Answers>) -> Arc<Self> {
        Arc::new(Self {
            own: dependencies.node.clone(),
            peers: dependencies.peers.clone(),
            answers,
            permits: Arc::new(Semaphore::new(MAX_QUESTIONS)),
        })
    }

    /// Returns `None` if the node does not answer in time.
    pub(super) async fn ask<A: DeserializeOwned>(
        &self,
        node: &str,
        question: Question,
    ) -> Option<A> {
        let is_slow = matches!(
            question,
            Question::EmptyQueue { .. } | Question::EditSubscriptions { .. } | Question::Rewrite(_)
        );
        let patience = if is_slow { TIME_LIMIT + ANSWER_TIMEOUT } else { ANSWER_TIMEOUT };
        let answer = match self.peers.as_ref().filter(|_| node != &*self.own.0) {
            Some(peers) => {
                timeout(patience, peers.calls().ask(node, encode(&question))).await.ok()?.ok()
            }
            None => timeout(patience, self.answer_here(question)).await.ok()?,
        };
        serde_json::from_slice(&answer?).ok()
    }

    /// Returns the name and the answer of each live node.
    pub(super) async fn ask_all<A: DeserializeOwned>(
        &self,
        question: Question,
    ) -> Vec<(String, Option<A>)> {
        let names: Vec<String> = match &self.peers {
            Some(peers) => peers.members().alive().map(|(name, _)| name.to_owned()).collect(),
            None => vec![self.own.0.to_string()],
        };
        let answers = join_all(names.iter().map(|name| self.ask(name, question.clone()))).await;
        names.into_iter().zip(answers).collect()
    }

    /// The work continues even if the caller gives up.
    async fn answer_here(&self, question: Question) -> Option<Vec<u8>> {
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let answer = Arc::clone(&self.answers).answer(question);
        let work = async move {
            let _permit = permit;
            answer.await
        };
        task::spawn("answer", work).await.ok()
    }

    /// Answers the other nodes, until the task is aborted.
    pub(crate) async fn serve(self: Arc<Self>) {
        let Some(peers) = &self.peers else { return };
        loop {
            let call = peers.calls().next_call().await;
            let Ok(question) = serde_json::from_slice(call.question()) else {
                // A later release may ask more. An empty answer spares it the wait.
                peers.calls().answer(call, Vec::new());
                continue;
            };
            let permit = Arc::clone(&self.permits).acquire_owned().await;
            let (peers, answer) = (Arc::clone(peers), Arc::clone(&self.answers).answer(question));
            task::spawn("answer", async move {
                let answer = answer.await;
                peers.calls().answer(call, answer);
                drop(permit);
            });
        }
    }
}
