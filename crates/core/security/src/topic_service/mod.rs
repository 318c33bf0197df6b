//! Asks an HTTP service about the topics that none of a client's own rules matches.
//!
//! A [`Grant`] only says that there is a [`Question`]. The session asks it before it takes any lock,
//! and reads no further packet meanwhile. Likewise, an outbox holds a message back. There is no circuit breaker, because a client that can make
//! the service hang would open it for all others.

mod answers;
mod endpoint;
mod outage;
mod probes;

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use futures_util::future::{OptionFuture, join_all};
use sluice_mqtt::QoS;
use sluice_settings::{Reader, items};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use crate::credentials::database_login::Login;
use crate::credentials::identity::Grant;
use crate::credentials::service_client::ServiceClient;
use crate::providers::fixed_rules::FixedRules;
use crate::providers::tenant_turns::TenantTurns;
use crate::rules::permissions::{Permissions, PlaceholderValues};
use crate::rules::question::{Question, Usage};
use crate::rules::requests::Requests;
use answers::AnswerCache;
use endpoint::{Answer, Endpoint, Origin, PARALLEL_REQUESTS, SECTION};
use outage::Outage;
use probes::{Probe, Probes};

/// The questions about one client's subscriptions that are in flight.
const PARALLEL_PER_CLIENT: usize = 4;
const PARALLEL_PER_TENANT: usize = PARALLEL_REQUESTS / 4;
/// One message can raise a question for each subscriber. These must not crowd out the publishers.
const PARALLEL_FOR_MESSAGES: usize = PARALLEL_REQUESTS / 2;

pub struct TopicService {
    endpoint: Endpoint,
    /// Empty: all listeners.
    listeners: Vec<String>,
    later_rules: FixedRules,
    cache: AnswerCache,
    permits: Semaphore,
    permits_for_messages: Semaphore,
    turns: TenantTurns,
    probes: Probes,
    outage: Outage,
}

/// The decisions about some subscriptions of one client.
#[derive(Default)]
pub struct Decisions {
    /// For each filter and QoS.
    by_filter: HashMap<Box<str>, [Option<bool>; 3]>,
    /// The service has left a question unanswered.
    pub is_incomplete: bool,
}

impl Decisions {
    /// A `qos` of `None` stands for any. Returns `None` if there is no decision.
    pub fn allows(&self, filter: &str, qos: Option<QoS>) -> Option<bool> {
        let by_qos = self.by_filter.get(filter)?;
        qos.map_or_else(|| by_qos.iter().flatten().copied().max(), |qos| by_qos[qos as usize])
    }
}

impl TopicService {
    /// `None`: no service is configured. `known` are the names of all listeners.
    pub fn read(r: &mut Reader<'_>, known: &[&str]) -> Option<Arc<Self>> {
        let listeners = r.read(&format!("{SECTION}.listeners"), "names of listeners", |text| {
            items(text).map(|name| known.contains(&name).then(|| name.to_owned())).collect()
        });
        let later_rules = FixedRules::read(r, SECTION);
        let cache = AnswerCache::new(r.millis(&format!("{SECTION}.cache-ttl-ms"), 0..=86_400_000));
        Some(Arc::new(Self {
            endpoint: Endpoint::read(r)?,
            listeners,
            later_rules,
            cache,
            permits: Semaphore::new(PARALLEL_REQUESTS),
            permits_for_messages: Semaphore::new(PARALLEL_FOR_MESSAGES),
            turns: TenantTurns::new(PARALLEL_PER_TENANT),
            probes: Probes::default(),
            outage: Outage::default(),
        }))
    }

    pub(crate) fn serves(&self, listener: &str) -> bool {
        self.listeners.is_empty() || self.listeners.iter().any(|name| name == listener)
    }

    /// Whether the client may do this, if that is known without a request.
    pub fn cached(&self, grant: &Grant, question: &Question) -> Option<bool> {
        let client = grant.service_client()?;
        let answer = self.cache.get(&self.endpoint.digest(&client.login, question))?;
        Some(self.allows(client, question, answer))
    }

    /// Whether the client may do this. `None`: the service gives no answer. Cancel safe: yes.
    pub async fn ask(&self, grant: &Grant, question: &Question) -> Option<bool> {
        let client = grant.service_client()?;
        let key = self.endpoint.digest(&client.login, question);
        let answer = self.cache.get_or_ask(key, self.request(&client.login, question)).await;
        Some(self.allows(client, question, answer.ok()?))
    }

    /// Asks about the filters that the client's own rules leave open, and notes in the grant which
    /// messages they may deliver. Stops at the first failure. Cancel safe: yes.
    pub async fn ask_about_filters(&self, grant: &Grant, filters: &[(String, QoS)]) -> Decisions {
        let mut decisions = Decisions::default();
        let Some(client) = grant.service_client() else { return decisions };
        let open = filters.iter().filter_map(|(it, qos)| grant.prepare_subscription(it, *qos));
        let questions: Vec<Question> = open.collect();
        for chunk in questions.chunks(PARALLEL_PER_CLIENT) {
            tokio::task::coop::consume_budget().await;
            let requests: Vec<_> = chunk.iter().map(|question| self.ask(grant, question)).collect();
            let answers = join_all(requests).await;
            for (Question { topic, qos, .. }, is_allowed) in chunk.iter().zip(answers) {
                match is_allowed {
                    Some(true) => client.approve(topic),
                    Some(false) => client.deny(topic, *qos),
                    None => decisions.is_incomplete = true,
                }
                decisions.by_filter.entry(topic.clone()).or_default()[*qos as usize] = is_allowed;
            }
            if decisions.is_incomplete {
                break;
            }
        }
        decisions
    }

    /// Whether the client may receive a message on its own `topic`, if that is known without a
    /// request.
    pub fn may_receive(&self, grant: &Grant, topic: &str) -> Option<bool> {
        let questions = match self.questions_about_message(grant, topic) {
            ControlFlow::Break(is_allowed) => return Some(is_allowed),
            ControlFlow::Continue(questions) => questions,
        };
        any_allows(questions.iter().map(|question| self.cached(grant, question)))
    }

    /// Like [`Self::may_receive`], but asks. `None`: the service gives no answer. Cancel safe: yes.
    pub async fn ask_about_message(&self, grant: &Grant, topic: &str) -> Option<bool> {
        let questions = match self.questions_about_message(grant, topic) {
            ControlFlow::Break(is_allowed) => return Some(is_allowed),
            ControlFlow::Continue(questions) => questions,
        };
        let mut answers = Vec::new();
        for question in &questions {
            answers.push(self.ask(grant, question).await);
        }
        any_allows(answers)
    }

    /// Returns the decision, or questions of which the service has to allow one.
    fn questions_about_message(
        &self,
        grant: &Grant,
        topic: &str,
    ) -> ControlFlow<bool, Vec<Question>> {
        let is_open = grant.is_left_to_service(Requests::RECEIVE, topic);
        let Some(client) = grant.service_client().filter(|_| is_open) else {
            return ControlFlow::Break(grant.may_receive(topic));
        };
        if self.endpoint.decides_each_topic() {
            ControlFlow::Continue(vec![Question::new(Usage::Receive, topic, QoS::AtLeastOnce)])
        } else if client.may_receive(topic) {
            ControlFlow::Break(true)
        } else {
            ControlFlow::Continue(client.questions_about_denied(topic))
        }
    }

    /// Asks without the cache. Returns the decision, and a sentence for administrators.
    pub(crate) async fn explain(&self, login: Login, question: &Question) -> (bool, String) {
        let answer = match self.request(&login, question).await {
            Ok(answer) => answer,
            Err(error) => return (false, format!("The topic service gives no answer: {error}.")),
        };
        let is_allowed = self.allows(&ServiceClient::new(login), question, answer);
        let text = match (answer, is_allowed) {
            (Answer::Allow, _) => "answers: allow",
            (Answer::Deny, _) => "answers: deny",
            (Answer::Ignore, true) => "answers: ignore; its `rules-after` and `no-match` allow it",
            (Answer::Ignore, false) => "answers: ignore; its `rules-after` and `no-match` deny it",
        };
        (is_allowed, format!("The topic service {text}."))
    }

    fn allows(&self, client: &ServiceClient, question: &Question, answer: Answer) -> bool {
        if answer != Answer::Ignore {
            return answer == Answer::Allow;
        }
        let rules = client.later_rules.get_or_init(|| {
            let login @ Login { client_id, username, cn, .. } = &client.login;
            let values =
                PlaceholderValues { client_id, username: username.as_deref(), cn: cn.as_deref() };
            Permissions::compile(&self.later_rules.for_client(login), &values).ok()
        });
        rules.as_ref().is_some_and(|rules| question.is_allowed_by(rules))
    }

    async fn request(&self, login: &Login, question: &Question) -> Result<Answer, String> {
        let result = self.request_in_turn(login, question).await;
        self.outage.record(result.as_ref().err());
        result
    }

    async fn request_in_turn(&self, login: &Login, question: &Question) -> Result<Answer, String> {
        const BUSY: &str = "too many questions are waiting";
        let max_wait = self.endpoint.timeout;
        let deadline = Instant::now() + max_wait;
        let turn = self.turns.wait(login.tenant.as_deref(), login.address, max_wait).await;
        let _turn = turn.map_err(|_| BUSY)?;
        let is_for_message = question.usage == Usage::Receive;
        let permits = async {
            let share =
                OptionFuture::from(is_for_message.then(|| self.permits_for_messages.acquire()));
            (share.await, self.permits.acquire().await)
        };
        let _permits = timeout_at(deadline, permits).await.map_err(|_| BUSY)?;
        let (answer, origin) = self.send(login, question).await?;
        if is_for_message && answer != Answer::Allow && origin == Origin::ServiceOrProxy {
            // A denial deletes messages. If the service answers a probe between two denials, no
            // single outage can have caused both.
            self.probe().await?;
            return Ok(self.send(login, question).await?.0);
        }
        Ok(answer)
    }

    async fn send(&self, login: &Login, question: &Question) -> Result<(Answer, Origin), String> {
        let (answer, origin) = self.endpoint.ask(login, question).await?;
        if origin == Origin::Service {
            let key = self.endpoint.digest(login, question);
            self.probes.add(Probe { key, login: login.clone(), question: question.clone() });
        }
        Ok((answer, origin))
    }

    /// Fails unless the service itself responds.
    async fn probe(&self) -> Result<(), String> {
        if let Some(probe) = self.probes.first() {
            let result = self.endpoint.ask(&probe.login, &probe.question).await;
            if matches!(result, Ok((_, Origin::Service))) {
                return Ok(());
            }
            self.probes.failed(&probe);
        }
        Err("it refuses everything, as a proxy would".into())
    }
}

/// `None`: no answer allows it, and one is missing.
fn any_allows(answers: impl IntoIterator<Item = Option<bool>>) -> Option<bool> {
    let mut decision = Some(false);
    for answer in answers {
        match answer {
            Some(true) => return answer,
            Some(false) => {}
            None => decision = None,
        }
    }
    decision
}

impl std::fmt::Debug for TopicService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TopicService")
    }
}

/// For tests, which compare whole configurations. The settings of the requests are not compared.
impl PartialEq for TopicService {
    fn eq(&self, other: &Self) -> bool {
        self.listeners == other.listeners
    }
}

impl Eq for TopicService {}
