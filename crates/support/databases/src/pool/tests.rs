use futures_util::future::join_all;
use tokio::time::sleep;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(4);
const QUERY_TIME: Duration = Duration::from_millis(300);

#[derive(Default)]
struct State {
    attempts: usize,
    /// The connections up to this number are dead.
    dead: usize,
    /// Whether dead connections hang, rather than fail.
    is_silent: bool,
}

#[derive(Clone, Default)]
struct Server(Arc<Mutex<State>>);

impl Server {
    async fn respond(&self, number: usize) -> Result<(), Fault> {
        if number > self.0.lock().dead {
            return Ok(());
        }
        if self.0.lock().is_silent {
            std::future::pending::<()>().await;
        }
        Err(Fault::disconnected("closed"))
    }

    fn kill(&self, dead: usize, is_silent: bool) {
        let mut state = self.0.lock();
        (state.dead, state.is_silent) = (dead, is_silent);
    }

    fn attempts(&self) -> usize {
        self.0.lock().attempts
    }
}

impl Connector for Server {
    fn connect(&self) -> BoxFuture<'_, Result<Box<dyn Connection>, Fault>> {
        self.0.lock().attempts += 1;
        let number = self.attempts();
        Box::pin(async move {
            self.respond(number).await?;
            Ok(Box::new((self.clone(), number)) as _)
        })
    }
}

impl Connection for (Server, usize) {
    fn query<'a>(&'a mut self, _: &'a Query) -> BoxFuture<'a, Result<Rows, Fault>> {
        Box::pin(async {
            sleep(QUERY_TIME).await;
            self.0.respond(self.1).await.map(|()| Rows::default())
        })
    }
}

/// A pool of two connections.
fn start(max_waiting: usize) -> (Server, Arc<Pool>) {
    let config = DatabaseConfig {
        driver: Driver::Postgresql,
        host: String::new(),
        port: 0,
        only_public_addresses: false,
        database: String::new(),
        username: String::new(),
        password: String::new(),
        tls: None,
        pool_size: 2,
        max_waiting,
        timeout: TIMEOUT,
    };
    let server = Server::default();
    (server.clone(), Pool::new(Box::new(server), &config))
}

/// Runs queries at the same time, and returns their errors.
async fn errors(pool: &Arc<Pool>, count: usize) -> Vec<QueryError> {
    let results = join_all((0..count).map(|_| pool.run(None, pool.ping()))).await;
    results.into_iter().filter_map(Result::err).collect()
}

#[tokio::test(start_paused = true)]
async fn connections_and_waiting_queries_are_limited() {
    let (server, pool) = start(3);
    assert_eq!(errors(&pool, 6).await, [QueryError::Busy]);
    assert_eq!(server.attempts(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_flood_from_one_source_refuses_no_other() {
    let (_, pool) = start(50);
    let other = async {
        sleep(QUERY_TIME / 2).await;
        timeout(QUERY_TIME * 2, pool.run(Some([192, 0, 2, 1].into()), pool.ping())).await
    };
    let (refused, other) = tokio::join!(errors(&pool, 100), other);
    assert!(!refused.is_empty() && matches!(other, Ok(Ok(_))));
}

#[tokio::test(start_paused = true)]
async fn overload_and_cancelled_queries_cost_no_connection() {
    let (server, pool) = start(100);
    // Seven queries start on each connection within half of the timeout.
    assert_eq!(errors(&pool, 40).await, vec![QueryError::Busy; 26]);
    assert!(timeout(QUERY_TIME / 2, errors(&pool, 2)).await.is_err());
    assert_eq!(errors(&pool, 2).await, []);
    assert_eq!(server.attempts(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_stale_connection_fails_no_query() {
    for (is_silent, pause) in [(false, Duration::ZERO), (true, PING_AFTER * 2)] {
        let (server, pool) = start(0);
        assert_eq!(errors(&pool, 2).await, []);
        server.kill(2, is_silent);
        sleep(pause).await;
        assert_eq!(errors(&pool, 2).await, []);
        assert_eq!(server.attempts(), 4);
    }
}

#[tokio::test(start_paused = true)]
async fn one_query_at_a_time_connects_during_an_outage() {
    for (is_silent, reason) in [(false, "closed"), (true, "no response within 4000 ms")] {
        let (server, pool) = start(100);
        server.kill(usize::MAX, is_silent);
        for (attempts, count) in [(1, 1), (2, 50), (3, 50)] {
            let expected = vec![QueryError::Unavailable(reason.into()); count];
            assert_eq!(errors(&pool, count).await, expected);
            assert_eq!(server.attempts(), attempts);
            sleep(RETRY_DELAY).await;
        }
        server.kill(0, false);
        assert_eq!(errors(&pool, 4).await, []);
    }
}
