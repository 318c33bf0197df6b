//! Provides the backups that the REST API of a running broker sends.

use std::sync::Arc;

use sluice_admin::{BackupSource, WriteBackup};
use sluice_session::without_wills;
use sluice_storage::StorageError;
use sluice_storage_embedded::Backups;

#[cfg(feature = "cluster")]
use super::cluster::ClusterBackups;
use crate::broker::StoredData;

/// Returns the source of backups for a storage engine.
pub fn source(data: StoredData) -> Arc<dyn BackupSource> {
    match data {
        StoredData::Folder(backups) => Arc::new(FolderBackups(backups)),
        #[cfg(feature = "cluster")]
        StoredData::Cluster(cluster) => Arc::new(ClusterBackups::new(cluster)),
    }
}

struct FolderBackups(Backups);

impl BackupSource for FolderBackups {
    fn start(&self) -> Result<Option<WriteBackup>, StorageError> {
        let Some(backup) = self.0.start()? else { return Ok(None) };
        let backup = backup.without_past_wills(|row| without_wills(row, |_| true));
        Ok(Some(Box::new(move |out| Ok(backup.write(out)?))))
    }
}
