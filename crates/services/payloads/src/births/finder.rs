//! Asks the certificates, and then the history.

use std::sync::Arc;

use sluice_mqtt::mount::{Mount, tenant_of_client};
use sluice_routing::{RetainedTable, Router};
use sluice_storage::{History, HistoryError, MessageRef, StorageError};
use sluice_tenants::Tenants;

use super::moment::{Moment, Question};
use super::past::{Answer, PastBirths};

/// The past births that one call loads.
const MAX_LOADED_BYTES: usize = 16 << 20;

pub struct Births {
    past: PastBirths,
    retained: Arc<RetainedTable>,
    router: Router,
    tenants: Arc<Tenants>,
}

impl Births {
    pub fn new(
        history: &Arc<dyn History>,
        retained: &Arc<RetainedTable>,
        router: &Router,
        tenants: &Arc<Tenants>,
    ) -> Self {
        Self {
            past: PastBirths::new(Arc::clone(history)),
            retained: Arc::clone(retained),
            router: router.clone(),
            tenants: Arc::clone(tenants),
        }
    }

    /// Sets the births that can be known. If they need too much memory, returns the index of the
    /// first subject that must wait for another call. Cancel safe: the births so far are right.
    pub(crate) async fn find(
        &self,
        questions: &mut [Question],
    ) -> Result<Option<usize>, StorageError> {
        if questions.is_empty() {
            return Ok(None);
        }
        match &self.router {
            Router::Local(local) => local.progress.wait_routed(local.log.end(0).offset).await,
            Router::Cluster(cluster) => cluster.sync_retained().await?,
        }
        questions.iter_mut().for_each(|question| self.ask_own_certificate(question));
        let open: Vec<_> = questions.iter_mut().filter(|it| it.birth.is_none()).collect();
        let answers = if_kept(self.past.find(&open).await)?;
        let answers = answers.unwrap_or_else(|| vec![Answer::NoBirth; open.len()]);
        let mut bytes = 0;
        for (question, answer) in open.into_iter().zip(answers) {
            if bytes > MAX_LOADED_BYTES {
                return Ok(Some(question.index));
            }
            let birth = match answer {
                Answer::Birth(id) => if_kept(self.past.load(id, &mut bytes).await)?,
                Answer::NoBirth => self.certificate(question),
                Answer::Ended | Answer::Unordered => None,
            };
            question.birth = birth.filter(|birth| self.has_same_tenant(birth, question));
        }
        Ok(None)
    }

    /// Like [`Self::find`]. In a cluster, the live view can be ahead of routing and its certificates.
    pub(crate) async fn find_live(&self, questions: &mut [Question]) -> Result<(), StorageError> {
        if let Router::Cluster(cluster) = &self.router
            && !questions.is_empty()
        {
            cluster.route_all().await?;
        }
        self.find(questions).await.map(drop)
    }

    /// Accepts only a birth from the message's own connection. Any other publisher may have sent
    /// a birth that has no certificate, such as a delayed one.
    pub(crate) fn ask_own_certificate(&self, question: &mut Question) {
        question.birth = self.certificate(question).filter(|birth| {
            birth.batch().publisher() == question.message.batch().publisher()
                && self.has_same_tenant(birth, question)
        });
    }

    fn certificate(&self, question: &Question) -> Option<MessageRef> {
        let tenant = self.tenants.of_topic(&question.topics[0]);
        let mount = tenant.as_ref().map_or(Mount::root(), |tenant| tenant.mount());
        // The births that an outside client publishes into a tenant get no certificates.
        let publisher = question.message.batch().publisher().client_id.as_str();
        if tenant_of_client(publisher) != mount.tenant_name() {
            return None;
        }
        let [own, node] = question.topics.each_ref().map(|topic| {
            let certificate = self.retained.get(&mount.certificate_topic(topic)?)?;
            let moment = Moment::of(&certificate, None);
            moment.precedes(&question.moment).then_some((certificate, moment))
        });
        let (certificate, moment) = own?;
        node.is_none_or(|(_, node)| !moment.precedes(&node)).then_some(certificate)
    }

    /// The history can have the births of a deleted tenant of the same name.
    fn has_same_tenant(&self, birth: &MessageRef, question: &Question) -> bool {
        let since_ms = self.tenants.of_topic(&question.topics[0]).map_or(0, |it| it.created_ms());
        birth.batch().received_at_ms() >= since_ms || question.moment.time_ms < since_ms
    }
}

fn if_kept<T>(result: Result<T, HistoryError>) -> Result<Option<T>, StorageError> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(HistoryError::Off | HistoryError::Gone) => Ok(None),
        Err(HistoryError::Storage(error)) => Err(error),
    }
}
