//! Gets the decisions of the topic service about one PUBLISH.

use std::sync::Arc;

use sluice_mqtt::codec::Publish;
use sluice_security::{Grant, Question, TopicService};

use super::refusal::Refusal;

/// Call [`ServiceCheck::ask`], then check the same packet again.
pub(super) struct MustAsk;

pub(super) struct ServiceCheck {
    service: Arc<TopicService>,
    grant: Arc<Grant>,
    /// The answers for the current packet, which the cache may not keep. `None`: the request failed.
    answers: Vec<(Question, Option<bool>)>,
    open: Option<Question>,
}

impl ServiceCheck {
    /// `None`: the client has no topic service.
    pub(super) fn new(
        service: Option<&Arc<TopicService>>,
        grant: Option<&Arc<Grant>>,
    ) -> Option<Box<Self>> {
        let (service, grant) = service.zip(grant.filter(|grant| grant.has_topic_service()))?;
        let (service, grant) = (Arc::clone(service), Arc::clone(grant));
        Some(Box::new(Self { service, grant, answers: Vec::new(), open: None }))
    }

    /// `topic` is the client's own.
    pub(super) fn refusal(
        &mut self,
        topic: &str,
        Publish { qos, retain, payload, .. }: &Publish<'_>,
    ) -> Result<Option<Refusal>, MustAsk> {
        let Some(question) = self.grant.publish_question(topic, *qos, *retain, payload.len())
        else {
            return Ok(None);
        };
        let known = self.answers.iter().find(|(asked, _)| *asked == question).map(|it| it.1);
        match known.or_else(|| self.service.cached(&self.grant, &question).map(Some)) {
            Some(Some(true)) => Ok(None),
            Some(Some(false)) => Ok(Some(Refusal::Denied)),
            Some(None) => Ok(Some(Refusal::NoAnswer)),
            None => {
                self.open = Some(question);
                Err(MustAsk)
            }
        }
    }

    /// Cancel safe: yes.
    pub(super) async fn ask(&mut self) {
        if let Some(question) = self.open.take() {
            let answer = self.service.ask(&self.grant, &question).await;
            self.answers.push((question, answer));
        }
    }

    pub(super) fn finish_packet(&mut self) {
        self.answers.clear();
    }
}
