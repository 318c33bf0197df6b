//! Opens one node's connections to Kafka.

use std::fmt;
use std::sync::Arc;

use sluice_cluster_services::{Layout, Logs, TableTopics, Topic};
use sluice_storage::{LogIncarnation, StorageError};

use super::admin::{TopicAdmin, await_broker};
use super::duties::Duties;
use super::logs::KafkaLogs;
use super::needs::KafkaNeeds;
use super::partitions::Partitions;
use super::settings::KafkaSettings;
use super::state::{self, StoredState};
use super::tables::KafkaTables;
use crate::need::UnmetNeed;

/// One node's connections to Kafka. Dropping it ends all reading and writing of the logs, as a
/// crash would.
pub struct Kafka {
    settings: Arc<KafkaSettings>,
    partitions: Partitions,
    incarnation: LogIncarnation,
    began_in_format_1: bool,
    logs: Arc<KafkaLogs>,
    tables: KafkaTables,
    duties: Arc<Duties>,
}

impl Kafka {
    /// Creates missing topics, and records the data format of a new cluster. Blocks. Call
    /// [`prepare`](super::prepare) first, to find out whether Kafka is safe to use.
    pub fn open(settings: KafkaSettings) -> Result<Self, StorageError> {
        let (settings, health) = (Arc::new(settings), Arc::default());
        await_broker(&settings, &health)?;
        let admin = TopicAdmin::new(&settings, health)?;
        let partitions = Partitions::ensure(&admin, &settings)?;
        let duties = Arc::<Duties>::default();
        // Start early, so that the producers have their IDs before the first append.
        let logs = Arc::new(KafkaLogs::start(Arc::clone(&settings), Arc::clone(&duties))?);
        let mut stored = StoredState::read(&settings)?;
        let control = settings.log_topic(Topic::Control);
        let has_layout = stored.save.is_some()
            || (!stored.began_in_format_1 && admin.watermarks(&control)?.1 > 0);
        if !has_layout {
            partitions.check(&settings, partitions.layout(&settings))?;
        }
        if stored.pinned.is_none() {
            state::begin(&settings, &partitions)?;
            // Another node may have been first.
            stored = StoredState::read(&settings)?;
        }
        let pinned = stored.pinned.ok_or_else(|| {
            StorageError::Unavailable("the cluster's first state record is not readable yet".into())
        })?;
        pinned.check(&partitions)?;
        Ok(Self {
            logs,
            tables: KafkaTables::new(
                Arc::clone(&settings),
                partitions.clone(),
                Arc::clone(&duties),
            ),
            incarnation: pinned.incarnation,
            began_in_format_1: stored.began_in_format_1,
            settings,
            partitions,
            duties,
        })
    }

    pub fn logs(&self) -> Arc<dyn Logs> {
        Arc::<KafkaLogs>::clone(&self.logs)
    }

    pub fn tables(&self) -> Arc<dyn TableTopics> {
        Arc::new(self.tables.clone())
    }

    pub fn settings(&self) -> &Arc<KafkaSettings> {
        &self.settings
    }

    /// The layout for a cluster that has none yet: the configured one, or else that of the topics.
    pub fn layout(&self) -> Layout {
        self.partitions.layout(&self.settings)
    }

    /// Fails if a topic has too few partitions for this layout. The error says how to add them.
    pub fn check_layout(&self, layout: Layout) -> Result<(), StorageError> {
        self.partitions.check(&self.settings, layout)
    }

    pub fn incarnation(&self) -> LogIncarnation {
        self.incarnation
    }

    /// Stays `true` after the conversion.
    pub fn began_in_format_1(&self) -> bool {
        self.began_in_format_1
    }

    /// From now on, releases that cannot read the current data format refuse to start. Blocks.
    pub fn record_format(&self) -> Result<(), StorageError> {
        state::record_format(&self.settings)
    }

    /// The permissions that Kafka denies on the topics that every cluster has. Blocks.
    pub fn missing_permissions(&self) -> Result<Vec<UnmetNeed>, StorageError> {
        self.needs().missing_permissions()
    }

    pub fn needs(&self) -> KafkaNeeds {
        KafkaNeeds::new(Arc::clone(&self.settings), Arc::clone(&self.duties))
    }
}

impl fmt::Debug for Kafka {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Kafka")
    }
}

impl Drop for Kafka {
    fn drop(&mut self) {
        self.logs.stop();
    }
}
