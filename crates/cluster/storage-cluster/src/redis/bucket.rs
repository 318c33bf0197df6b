//! Token buckets that all nodes of a cluster share (QUO-1). Each bucket is one Redis key, which a
//! Lua script updates atomically.

use std::sync::Arc;

use parking_lot::Mutex;
use redis::Pipeline;
use sluice_storage::{BoxFuture, StorageError, TokenBucket, Window};

use super::script;
use super::shards::Shards;
use super::shared_keys::SharedKeys;

pub(super) struct RedisBucket {
    keys: SharedKeys,
    key: Vec<u8>,
    windows: Mutex<Vec<Window>>,
}

impl RedisBucket {
    pub(super) fn new(shards: Arc<Shards>, name: &str, windows: Vec<Window>) -> Self {
        let keys = SharedKeys::new(shards);
        Self { key: keys.key(name), keys, windows: Mutex::new(windows) }
    }

    /// Puts `returned` tokens back and takes up to `wanted`. Returns how many were taken.
    async fn return_and_take(&self, wanted: u64, returned: u64) -> Result<u64, StorageError> {
        let windows = self.windows.lock().clone();
        if windows.is_empty() {
            return Ok(wanted);
        }
        let mut call = Pipeline::new();
        call.cmd("EVALSHA").arg(script::bucket_sha()).arg(1).arg(&self.key);
        call.arg(wanted).arg(returned);
        for window in windows {
            let micros = window.period.as_micros().max(1);
            call.arg(window.capacity).arg(u64::try_from(micros).unwrap_or(u64::MAX));
        }
        let (taken,) = self.keys.run(&call).await?;
        Ok(taken)
    }
}

impl TokenBucket for RedisBucket {
    fn draw(&self, n: u64) -> BoxFuture<'_, Result<u64, StorageError>> {
        Box::pin(self.return_and_take(n, 0))
    }

    fn refund(&self, n: u64) -> BoxFuture<'_, Result<(), StorageError>> {
        Box::pin(async move { self.return_and_take(0, n).await.map(|_| ()) })
    }

    fn set_windows(&self, windows: &[Window]) {
        *self.windows.lock() = windows.to_vec();
    }
}
