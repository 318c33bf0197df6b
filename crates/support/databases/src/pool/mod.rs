//! A limited number of connections, which are opened when queries need them.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use sluice_outbound::IDLE_TIMEOUT;
use sluice_telemetry::task;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout, timeout_at};

use crate::config::{DatabaseConfig, Driver};
use crate::query::{Fault, Query, QueryError, Rows};

/// The pause after a failed attempt to connect.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// A connection that was idle for longer must answer a ping before it gets a query. After a
/// failover it can be dead without being closed, which looks the same as a slow query.
const PING_AFTER: Duration = Duration::from_millis(500);

/// The sources of queries are spread over this many queues.
const LANES: usize = 256;

pub(crate) trait Connector: Send + Sync {
    /// Connects and logs in, without a timeout.
    fn connect(&self) -> BoxFuture<'_, Result<Box<dyn Connection>, Fault>>;
}

pub(crate) trait Connection: Send {
    /// Cancel safe: no. The connection must then be dropped.
    fn query<'a>(&'a mut self, query: &'a Query) -> BoxFuture<'a, Result<Rows, Fault>>;
}

pub(crate) struct Pool {
    connector: Box<dyn Connector>,
    driver: Driver,
    timeout: Duration,
    /// Each lets only as many queries compete as there are connections, so a flood from one source
    /// delays the others by one query.
    lanes: [Arc<Semaphore>; LANES],
    /// A permit for each query that waits for its lane.
    waiting: Semaphore,
    /// A permit for each query that runs.
    running: Arc<Semaphore>,
    /// Each connection with the time of its last use, the oldest first.
    idle: Mutex<Vec<(Instant, Box<dyn Connection>)>>,
    outage: Mutex<Option<Outage>>,
}

/// The last attempt to connect has failed.
struct Outage {
    error: QueryError,
    retry_at: Instant,
}

impl Pool {
    pub(crate) fn new(connector: Box<dyn Connector>, config: &DatabaseConfig) -> Arc<Self> {
        Arc::new(Self {
            connector,
            driver: config.driver,
            timeout: config.timeout,
            lanes: std::array::from_fn(|_| Arc::new(Semaphore::new(config.pool_size))),
            waiting: Semaphore::new(config.max_waiting),
            running: Arc::new(Semaphore::new(config.pool_size)),
            idle: Mutex::default(),
            outage: Mutex::default(),
        })
    }

    fn ping(&self) -> Query {
        match self.driver {
            Driver::Postgresql | Driver::Mysql => Query::new("SELECT 1", &[]),
            Driver::Redis => Query::new("PING", &[]),
        }
    }

    /// An interrupted query costs its connection, and an overloaded server must not get a storm of
    /// new ones. So a query starts only if half of its time remains, and outlives its caller.
    pub(crate) async fn run(
        self: &Arc<Self>,
        source: Option<IpAddr>,
        query: Query,
    ) -> Result<Rows, QueryError> {
        let deadline = Instant::now() + self.timeout;
        let turn = timeout(self.timeout / 2, self.wait_for_turn(source));
        let Ok(Some(permits)) = turn.await else { return Err(QueryError::Busy) };
        let pool = Arc::clone(self);
        let running = task::spawn("database query", async move {
            let _permits = permits;
            pool.run_now(&query, deadline).await
        });
        running.await.unwrap_or_else(|_| Err(QueryError::Failed("the driver has stopped".into())))
    }

    /// `None`: too many queries are waiting.
    async fn wait_for_turn(&self, source: Option<IpAddr>) -> Option<[OwnedSemaphorePermit; 2]> {
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(source);
        let lane = &self.lanes[hash as usize % LANES];
        let in_lane = if let Ok(permit) = Arc::clone(lane).try_acquire_owned() {
            permit
        } else {
            let _waiting = self.waiting.try_acquire().ok()?;
            Arc::clone(lane).acquire_owned().await.ok()?
        };
        Some([Arc::clone(&self.running).acquire_owned().await.ok()?, in_lane])
    }

    async fn run_now(&self, query: &Query, deadline: Instant) -> Result<Rows, QueryError> {
        if let Some(connection) = self.take_idle().await {
            match self.run_on(connection, query, deadline).await {
                // The server may have restarted since the last use.
                Err(Fault::Disconnected(_)) if Instant::now() < deadline => {}
                result => return Ok(result?),
            }
        }
        let connection = self.connect(deadline).await?;
        Ok(self.run_on(connection, query, deadline).await?)
    }

    async fn run_on(
        &self,
        mut connection: Box<dyn Connection>,
        query: &Query,
        deadline: Instant,
    ) -> Result<Rows, Fault> {
        let result = self.until(deadline, connection.query(query)).await;
        if result.as_ref().err().is_none_or(Fault::keeps_connection) {
            self.idle.lock().push((Instant::now(), connection));
        }
        result
    }

    async fn take_idle(&self) -> Option<Box<dyn Connection>> {
        let (since, mut connection) = {
            let mut idle = self.idle.lock();
            idle.retain(|(since, _)| since.elapsed() < IDLE_TIMEOUT);
            idle.pop()?
        };
        if since.elapsed() > PING_AFTER {
            let deadline = Instant::now() + self.timeout / 4;
            let answer = self.until(deadline, connection.query(&self.ping())).await;
            if answer.is_err_and(|fault| !fault.keeps_connection()) {
                // Older connections have probably died with it.
                self.idle.lock().retain(|(other, _)| *other > since);
                return None;
            }
        }
        Some(connection)
    }

    /// During an outage, one query at a time tries to connect, and the others fail at once.
    async fn connect(&self, deadline: Instant) -> Result<Box<dyn Connection>, QueryError> {
        if let Some(outage) = &mut *self.outage.lock() {
            if Instant::now() < outage.retry_at {
                return Err(outage.error.clone());
            }
            outage.retry_at = deadline + RETRY_DELAY;
        }
        let result = self.until(deadline, self.connector.connect()).await;
        let result =
            result.map_err(|fault| QueryError::Unavailable(QueryError::from(fault).to_string()));
        let retry_at = Instant::now() + RETRY_DELAY;
        *self.outage.lock() =
            result.as_ref().err().cloned().map(|error| Outage { error, retry_at });
        result
    }

    async fn until<T>(
        &self,
        deadline: Instant,
        operation: BoxFuture<'_, Result<T, Fault>>,
    ) -> Result<T, Fault> {
        timeout_at(deadline, operation).await.unwrap_or_else(|_| {
            Err(Fault::Disconnected(format!("no response within {} ms", self.timeout.as_millis())))
        })
    }
}

#[cfg(test)]
mod tests;
