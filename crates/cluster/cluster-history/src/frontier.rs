//! How far the publish log is routed. Only there are the dispatchers' rulings complete.
//!
//! A node finds this out by appending a marker and waiting for its receipt, so the dispatchers do
//! nothing for the history while nobody reads it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use sluice_cluster_control::{Control, Watched};
use sluice_cluster_routing::{Outline, Router};
use sluice_cluster_services::{LogId, Read, ReadFrom, RecordNumber, Topic};
use sluice_storage::{Cursor, LogIncarnation, StorageError};
use tokio::time::sleep;

use crate::index::Index;
use crate::scan::{Scans, in_time};

/// The least time between a follower's markers in one partition.
const PACE: Duration = Duration::from_millis(20);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Following ends when nobody has waited for this long.
const LINGER: Duration = Duration::from_secs(5);
/// A follower that is further behind starts again at the end.
const MAX_LAG_RECORDS: u64 = 100_000;

pub(crate) struct Frontier {
    control: Control,
    router: Router,
    scans: Arc<Scans>,
    index: Arc<Index>,
    /// For each partition, the first record that may not be routed.
    ends: Watched<(LogIncarnation, Vec<RecordNumber>)>,
    /// Somebody has waited recently.
    is_awaited: Watched<bool>,
}

impl Frontier {
    pub(crate) fn new(
        control: &Control,
        router: &Router,
        scans: &Arc<Scans>,
        index: &Arc<Index>,
    ) -> Self {
        Self {
            control: control.clone(),
            router: router.clone(),
            scans: Arc::clone(scans),
            index: Arc::clone(index),
            ends: Watched::default(),
            is_awaited: Watched::default(),
        }
    }

    fn known(&self) -> Vec<RecordNumber> {
        let (era, mut ends) = (self.index.era(), self.ends.borrow());
        if ends.0 != era || ends.1.is_empty() {
            *ends = (era, vec![RecordNumber::FIRST; self.control.layout().publish as usize]);
        }
        ends.1.clone()
    }

    /// Waits until the records below `end` are routed. Returns `false` if the log is shorter.
    pub(crate) async fn reach(&self, log: LogId, end: RecordNumber) -> Result<bool, StorageError> {
        let partition = log.partition as usize;
        if self.known()[partition] >= end {
            return Ok(true);
        }
        let routed = in_time(log, self.router.route_marker(log)).await?.next();
        self.ends.change(|(_, ends)| ends[partition] = ends[partition].max(routed));
        Ok(routed >= end)
    }

    async fn reach_end(&self, log: LogId) -> Result<(), StorageError> {
        self.reach(log, self.scans.bounds(log).await?.end).await.map(drop)
    }

    /// The ends for a read that has no limit of its own.
    pub(crate) async fn current(&self) -> Result<Vec<RecordNumber>, StorageError> {
        if !*self.is_awaited.borrow() {
            let logs = self.control.layout().logs(Topic::Publish);
            try_join_all(logs.map(|log| self.reach_end(log))).await?;
        }
        Ok(self.known())
    }

    /// Also returns after a while, so that the caller notices an error or a new policy.
    pub(crate) async fn wait(&self, cursor: &Cursor) {
        self.is_awaited.change(|is_awaited| *is_awaited = true);
        let advanced = self.ends.wait_for(|(_, ends)| {
            let mut pairs = ends.iter().zip(cursor.places());
            pairs.any(|(end, (place, _))| end.get() > place.get()).then_some(())
        });
        tokio::time::timeout(LINGER / 2, advanced).await.ok();
    }

    /// Keeps the ends current while anybody waits.
    pub(crate) async fn follow(&self) {
        loop {
            self.is_awaited.wait_for(|is_awaited| is_awaited.then_some(())).await;
            let followers = self.control.layout().logs(Topic::Publish).map(|log| async move {
                loop {
                    if let Err(error) = self.follow_log(log).await {
                        tracing::debug!(%log, %error, "cannot follow the history; will retry");
                    }
                    sleep(RETRY_PAUSE).await;
                }
            });
            let unneeded = async {
                while self.is_awaited.change(std::mem::take) {
                    sleep(LINGER).await;
                }
            };
            tokio::select! {
                biased;
                () = unneeded => {}
                _ = join_all(followers) => {}
            }
        }
    }

    async fn follow_log(&self, log: LogId) -> Result<(), StorageError> {
        self.reach_end(log).await?;
        let known = || self.known()[log.partition as usize];
        let mut reader = self.control.services().logs.reader(log, ReadFrom::Number(known()));
        while known().get() <= reader.next_number().get() + MAX_LAG_RECORDS {
            let Read::Records(records) = reader.next().await? else { break };
            let unknown = known();
            for record in records {
                let number = RecordNumber::at(record.position);
                // The markers of followers must not cause further markers.
                if number >= unknown && !Outline::decode(&record.value)?.is_question {
                    let end = reader.next_number();
                    self.reach(log, end).await?;
                    sleep(PACE).await;
                    break;
                }
            }
        }
        Ok(())
    }
}
