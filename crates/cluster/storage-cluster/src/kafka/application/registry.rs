//! The Kafka clients for application logs, and the logs that this node uses.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_cluster_queues::application::TopicState;
use sluice_storage::{Incarnation, QueueKey, RetentionLimits, StorageError};
use tokio::sync::watch;

use super::consumer_pool::{ConsumerPool, LogBounds};
use super::delivery_state::DeliveryState;
use super::log::ApplicationLog;
use super::names::topic_config;
use crate::kafka::KafkaSettings;
use crate::kafka::admin::TopicAdmin;
use crate::kafka::health::KafkaHealth;
use crate::kafka::threads::blocking;
use crate::kafka::topic_spec::TopicKind;

pub(super) struct Registry {
    pub(super) settings: KafkaSettings,
    pub(super) consumers: Arc<ConsumerPool>,
    pub(super) runtime: tokio::runtime::Handle,
    /// The settings for new topics.
    pub(super) reloaded: watch::Sender<KafkaSettings>,
    pub(super) admin: TopicAdmin,
    /// One log for each session and group that this node appends to or reads from.
    logs: Mutex<HashMap<QueueKey, Arc<ApplicationLog>, ahash::RandomState>>,
}

impl Registry {
    pub(super) fn new(
        settings: KafkaSettings,
        health: &Arc<KafkaHealth>,
        runtime: tokio::runtime::Handle,
    ) -> Result<Self, StorageError> {
        Ok(Self {
            consumers: Arc::new(ConsumerPool::new(&settings, health)?),
            admin: TopicAdmin::new(&settings, Arc::clone(health))?,
            logs: Mutex::default(),
            reloaded: watch::Sender::new(settings.clone()),
            settings,
            runtime,
        })
    }

    pub(super) fn topic_name(&self, queue: &QueueKey, incarnation: Incarnation) -> String {
        self.settings.topic_name(&topic_config(&self.settings, queue, incarnation))
    }

    pub(super) fn all(&self) -> Vec<Arc<ApplicationLog>> {
        self.logs.lock().values().cloned().collect()
    }

    pub(super) fn newest(&self, queue: &QueueKey) -> Option<Arc<ApplicationLog>> {
        self.logs.lock().get(queue).cloned()
    }

    /// Returns the log if this node is already using it.
    pub(super) fn log(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
    ) -> Option<Arc<ApplicationLog>> {
        self.newest(queue).filter(|log| log.incarnation == incarnation)
    }

    /// Returns the log of a session, registering it if this node does not use it yet. Fails if a
    /// newer session exists.
    pub(super) fn register(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
    ) -> Result<Arc<ApplicationLog>, StorageError> {
        let mut logs = self.logs.lock();
        match logs.get(queue) {
            Some(log) if log.incarnation == incarnation => return Ok(Arc::clone(log)),
            // Only the incarnations of sessions are ordered.
            Some(log) if log.incarnation > incarnation && queue.client().is_some() => {
                return Err(StorageError::Fenced);
            }
            Some(_) | None => {}
        }
        let topic = self.topic_name(queue, incarnation);
        let log = Arc::new(ApplicationLog::new(queue.clone(), incarnation, topic));
        self.stop_reading(logs.insert(queue.clone(), Arc::clone(&log)));
        Ok(log)
    }

    /// Unregisters a log on this node. Its topic and its delivery state remain.
    pub(super) fn forget(&self, queue: &QueueKey, incarnation: Incarnation) {
        // Check and remove under the same lock, or this could remove the log of a newer session.
        let mut logs = self.logs.lock();
        if logs.get(queue).is_some_and(|log| log.incarnation == incarnation) {
            self.stop_reading(logs.remove(queue));
        }
    }

    fn stop_reading(&self, log: Option<Arc<ApplicationLog>>) {
        if let Some(log) = log {
            self.runtime.spawn_blocking(move || log.set_stream(None));
        }
    }

    /// A private copy of a log, which affects no reader or writer.
    pub(super) fn detached(&self, topic: &TopicState) -> Result<Arc<ApplicationLog>, StorageError> {
        let name = self.topic_name(&topic.queue, topic.incarnation);
        let log = ApplicationLog::new(topic.queue.clone(), topic.incarnation, name);
        let state = DeliveryState::decode(&topic.delivery)?;
        log.restore_message_counts(&state);
        log.extend_to(topic.end);
        *log.state.lock() = state;
        Ok(Arc::new(log))
    }

    /// Returns the bounds of a topic, or `None` if it does not exist.
    pub(super) async fn bounds(
        self: &Arc<Self>,
        topic: &str,
    ) -> Result<Option<LogBounds>, StorageError> {
        let (this, topic) = (Arc::clone(self), topic.to_owned());
        blocking(move || {
            if !this.consumers.topic_exists(&topic)? && !this.admin.topic_exists(&topic)? {
                return Ok(None);
            }
            // The topic can be deleted at any time. Only Kafka's controller can confirm that.
            let is_deleted = || matches!(this.admin.topic_exists(&topic), Ok(false));
            this.consumers.bounds_unless_deleted(&topic, is_deleted)
        })
        .await
    }

    /// Like [`Self::bounds`], but first creates a topic that was never used.
    pub(super) async fn bounds_or_create(
        self: &Arc<Self>,
        topic: &TopicState,
    ) -> Result<Option<LogBounds>, StorageError> {
        let config = topic_config(&self.reloaded.borrow(), &topic.queue, topic.incarnation);
        let name = self.settings.topic_name(&config);
        if topic.end > 1 {
            return self.bounds(&name).await;
        }
        let this = Arc::clone(self);
        blocking(move || {
            if !this.consumers.topic_exists(&name)? {
                let settings = this.reloaded.borrow().clone();
                this.admin.create_topic(&settings, &config, TopicKind::Application)?;
            }
            this.consumers.bounds(&name).map(Some)
        })
        .await
    }

    /// Asks Kafka's controller.
    pub(super) async fn topic_exists(self: &Arc<Self>, topic: &str) -> Result<bool, StorageError> {
        let (this, topic) = (Arc::clone(self), topic.to_owned());
        blocking(move || this.admin.topic_exists(&topic)).await
    }

    pub(super) async fn set_retention(
        self: &Arc<Self>,
        log: &ApplicationLog,
        limits: RetentionLimits,
    ) -> Result<(), StorageError> {
        let config = topic_config(&self.settings, &log.queue, log.incarnation);
        let this = Arc::clone(self);
        blocking(move || this.admin.set_retention(&this.settings, &config, limits)).await
    }

    pub(super) async fn delete_topic(self: &Arc<Self>, topic: String) -> Result<(), StorageError> {
        let this = Arc::clone(self);
        blocking(move || this.admin.delete_topic(&topic)).await
    }
}
