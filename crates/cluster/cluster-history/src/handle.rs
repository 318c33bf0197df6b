//! Connects the parts, and runs each request off the threads that serve clients.

use std::future::pending;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use sluice_cluster_control::{Control, Keeper};
use sluice_cluster_queues::Queues;
use sluice_cluster_routing::Router;
use sluice_storage::facts::{
    Facts, Gap, GroupFate, Inquiry, Journal, PageVisitor, QueueFate, Routed, RowSelector, RowSpan,
    Rows,
};
use sluice_storage::{
    BoxFuture, Cursor, History, HistoryError, HistoryFuture, HistoryPolicy, Incarnation, KeptRange,
    LogOffset, PastMessage, QueueKey, Seek, Selector, SourceId, Step, StorageError, Table,
    TenantStorage,
};
use sluice_telemetry::task;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::fates::Fates;
use crate::frontier::Frontier;
use crate::index::Index;
use crate::journal;
use crate::messages::Messages;
use crate::meter::MeteredLogs;
use crate::origin::{Origin, Origins};
use crate::pages::Pages;
use crate::retention::Retention;
use crate::rows::rows_at;
use crate::scan::Scans;
use crate::sparing::Sparing;

const TICK: Duration = Duration::from_secs(1);
/// How long a starting node waits for its bookmark, and a stopping one for its last page.
const PATIENCE: Duration = Duration::from_secs(3);

/// One node's access to the history of its cluster. Clones share it.
#[derive(Clone)]
pub struct ClusterHistory(Arc<Parts>);

#[derive(Clone)]
struct Parts {
    control: Control,
    router: Router,
    runtime: Handle,
    tenants: Arc<TenantStorage>,
    scans: Arc<Scans>,
    index: Arc<Index>,
    retention: Arc<Retention>,
    frontier: Arc<Frontier>,
    pages: Arc<Pages>,
    messages: Messages,
    fates: Arc<Fates>,
}

impl ClusterHistory {
    /// Call this before [`Control::start`]. Reads run on `runtime`.
    pub fn new(
        control: &Control,
        queues: &Queues,
        router: &Router,
        logs: Arc<MeteredLogs>,
        runtime: Handle,
    ) -> Self {
        let layout = control.layout();
        let scans = Arc::new(Scans::new(control));
        let index = Arc::new(Index::new(control, &scans));
        let retention = Arc::new(Retention::new(layout, &index, logs, control.retention()));
        let frontier = Arc::new(Frontier::new(control, router, &scans, &index));
        let pages = Arc::new(Pages::new(layout.publish, &scans, &index));
        let tenants = Arc::clone(queues.tenants());
        let sparing = Sparing::new(control, &tenants, &scans, &index, &frontier, &pages);
        control.set_keeper(keeper(Arc::clone(&retention), Arc::new(sparing), runtime.clone()));
        Self(Arc::new(Parts {
            messages: Messages::new(layout, &scans, &index, &retention, &frontier, &pages),
            fates: Arc::new(Fates::new(control, queues, &scans, &index)),
            tenants,
            control: control.clone(),
            router: router.clone(),
            runtime,
            scans,
            index,
            retention,
            frontier,
            pages,
        }))
    }

    /// Call this before the node accepts clients, so that a bookmark precedes their messages.
    pub async fn start(&self) {
        let (control, parts) = (&self.0.control, Arc::clone(&self.0));
        let (sender, has_bookmark) = oneshot::channel::<()>();
        control.spawn("bookmarks", async move {
            let mut sender = Some(sender);
            loop {
                match parts.retention.add_bookmark_if_due().await {
                    Ok(()) => drop(sender.take()),
                    Err(error) => tracing::debug!(%error, "cannot add a bookmark; will retry"),
                }
                parts.pages.shrink_cache();
                sleep(TICK).await;
            }
        });
        let parts = Arc::clone(&self.0);
        control.spawn("journal", async move {
            loop {
                sleep(Journal::PAGE_INTERVAL).await;
                journal::turn_page(&parts.control, &parts.router, false).await;
            }
        });
        let frontier = Arc::clone(&self.0.frontier);
        control.spawn("history follower", async move { frontier.follow().await });
        timeout(PATIENCE, has_bookmark).await.ok();
    }

    /// Call this once all connections have ended.
    pub async fn stop(&self) {
        timeout(PATIENCE, journal::turn_page(&self.0.control, &self.0.router, true)).await.ok();
        self.journal().set_on(false);
    }

    /// The request ends when its future is dropped.
    fn run<T: Send + 'static>(
        &self,
        request: impl FnOnce(Arc<Parts>) -> HistoryFuture<'static, T>,
    ) -> HistoryFuture<'_, T> {
        let (request, (sender, answer)) = (request(Arc::clone(&self.0)), oneshot::channel());
        Box::pin(async move {
            if !self.policy().enabled {
                return Err(HistoryError::Off);
            }
            let work = request.map(|answer| drop(sender.send(answer))).boxed();
            let _task = AbortOnDropHandle::new(task::spawn_on(&self.0.runtime, "history", work));
            answer.await.map_err(|_| StorageError::Unavailable("the read has failed".into()))?
        })
    }
}

/// Sparing reads whole logs, so it runs on `runtime`.
fn keeper(retention: Arc<Retention>, sparing: Arc<Sparing>, runtime: Handle) -> Keeper {
    Box::new(move || {
        let (retention, sparing) = (Arc::clone(&retention), Arc::clone(&sparing));
        let (sender, kept) = oneshot::channel();
        let work = async move {
            let _essential = task::ExitOnPanic("history keeper");
            drop(sender.send(retention.first_kept(&sparing).await));
        };
        let task = AbortOnDropHandle::new(task::spawn_on(&runtime, "history keeper", work));
        Box::pin(async move {
            let _task = task;
            match kept.await {
                Ok(kept) => kept,
                // The runtime is shutting down, and an empty answer would delete the history.
                Err(_) => pending().await,
            }
        })
    })
}

impl History for ClusterHistory {
    fn policy(&self) -> Arc<HistoryPolicy> {
        self.0.retention.policy()
    }

    fn set_policy(&self, policy: HistoryPolicy) {
        self.journal().set_on(policy.enabled);
        self.0.retention.set_policy(policy);
    }

    fn for_filter(&self, filter: &str) -> Option<Arc<dyn History>> {
        let Parts { tenants, messages, .. } = &*self.0;
        let tenant = tenants.tenant_of_topics(filter).filter(|_| tenants.has_tenants())?;
        let parts = Parts { messages: messages.of_tenant(tenant), ..Parts::clone(&self.0) };
        Some(Arc::new(Self(Arc::new(parts))))
    }

    fn kept(&self) -> HistoryFuture<'_, KeptRange> {
        self.run(|parts| Box::pin(async move { parts.messages.kept().await }))
    }

    fn seek(&self, to: Seek) -> HistoryFuture<'_, Cursor> {
        self.run(|parts| Box::pin(async move { parts.messages.seek(to).await }))
    }

    fn read(
        &self,
        from: &Cursor,
        until: Option<&Cursor>,
        select: &Selector,
    ) -> HistoryFuture<'_, Step> {
        let (from, until, select) = (from.clone(), until.cloned(), Arc::clone(select));
        self.run(|parts| {
            Box::pin(async move { parts.messages.read(&from, until.as_ref(), &select).await })
        })
    }

    fn read_back(
        &self,
        from: &Cursor,
        until: Option<&Cursor>,
        select: &Selector,
    ) -> HistoryFuture<'_, Step> {
        let (from, until, select) = (from.clone(), until.cloned(), Arc::clone(select));
        self.run(|parts| {
            Box::pin(async move { parts.messages.read_back(&from, until.as_ref(), &select).await })
        })
    }

    fn wait<'a>(&'a self, cursor: &'a Cursor) -> BoxFuture<'a, ()> {
        Box::pin(self.0.frontier.wait(cursor))
    }

    fn message(&self, id: SourceId) -> HistoryFuture<'_, Option<PastMessage>> {
        self.run(|parts| {
            Box::pin(async move {
                let message = parts.messages.find(id).await?;
                Ok(message.map(|message| PastMessage { id, message }))
            })
        })
    }
}

impl Facts for ClusterHistory {
    fn journal(&self) -> &Journal {
        self.0.router.journal()
    }

    fn pages(&self, period: RangeInclusive<u64>, visit: PageVisitor) -> HistoryFuture<'_, ()> {
        self.run(|parts| {
            Box::pin(async move {
                let bookmarks = parts.index.bookmarks().await?;
                journal::read_pages(&parts.scans, &bookmarks, period, visit).await
            })
        })
    }

    fn inquire(&self, messages: Arc<[PastMessage]>) -> HistoryFuture<'_, Box<dyn Inquiry>> {
        self.run(|parts| {
            Box::pin(async move {
                let Parts { scans, pages, router, index, .. } = &*parts;
                let bookmarks = &index.bookmarks().await?;
                if messages.iter().any(|it| it.id.incarnation != index.era()) {
                    return Err(HistoryError::Gone);
                }
                let origins = Origins { scans, pages, router, bookmarks }.find(&messages).await?;
                let inquiry = ClusterInquiry { history: Self(parts), messages, origins };
                Ok(Box::new(inquiry) as Box<dyn Inquiry>)
            })
        })
    }
}

struct ClusterInquiry {
    history: ClusterHistory,
    messages: Arc<[PastMessage]>,
    origins: Vec<Origin>,
}

impl Inquiry for ClusterInquiry {
    fn routed(&self, message: usize) -> Routed {
        // The limit was lowered since, so a dispatcher may have dropped copies without a record.
        let limit = self.history.0.router.log().max_message_bytes();
        if self.messages[message].message.view().bytes() > limit {
            return Routed::Unknown(Gap::NotRecorded);
        }
        Routed::From(journal::position_of(self.origins[message].source))
    }

    fn matched_at(&self, message: usize) -> Result<LogOffset, Gap> {
        Ok(self.origins[message].control)
    }

    fn rows(&self, table: Table, span: RowSpan, select: RowSelector) -> HistoryFuture<'_, Rows> {
        let needed = self.origins.iter().map(|origin| origin.bookmark.rows).min();
        self.history.run(|parts| {
            Box::pin(async move {
                let oldest = parts.retention.kept().await?.oldest()?.rows;
                let from = needed.map_or(oldest, |needed| needed.min(oldest));
                rows_at(&parts.control, &parts.scans, from, span, table, select).await
            })
        })
    }

    fn queued(
        &self,
        copies: Vec<(usize, QueueKey, Incarnation)>,
    ) -> HistoryFuture<'_, Vec<QueueFate>> {
        let copies = copies.into_iter().map(|(at, queue, _)| (self.origins[at].clone(), queue));
        let copies: Vec<_> = copies.collect();
        self.history.run(|parts| Box::pin(async move { parts.fates.in_queues(&copies).await }))
    }

    fn shared(&self, copies: Vec<(usize, Arc<str>)>) -> HistoryFuture<'_, Vec<GroupFate>> {
        let copy = |(at, group): (usize, _)| {
            let publisher = self.messages[at].message.batch().publisher().client_id.clone();
            (self.origins[at].clone(), publisher, group)
        };
        let copies: Vec<_> = copies.into_iter().map(copy).collect();
        self.history.run(|parts| Box::pin(async move { parts.fates.in_groups(copies).await }))
    }
}
