//! Tests of the HTTP client. Each test plays the service, on a loopback port of its own.

use std::task::{Context, Waker};

use sluice_telemetry::task;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;

use super::*;

const NO_CONTENT: &str = "HTTP/1.1 204 No Content\r\n\r\n";
const CLOSED: &str = "connection failed: connection closed before message completed";

struct Service(TcpListener);

impl Service {
    async fn start() -> Self {
        Self(TcpListener::bind("127.0.0.1:0").await.unwrap())
    }

    fn port(&self) -> u16 {
        self.0.local_addr().unwrap().port()
    }

    fn client(&self, change: impl FnOnce(&mut HttpClientConfig)) -> Arc<HttpClient> {
        let mut config = HttpClientConfig {
            url: format!("http://127.0.0.1:{}", self.port()),
            timeout: Duration::from_secs(60),
            max_response_bytes: 4,
            max_idle: 3,
            ..HttpClientConfig::default()
        };
        change(&mut config);
        Arc::new(HttpClient::new(&config).unwrap())
    }

    /// Accepts a connection, and reads a request from it.
    async fn accept(&self) -> TcpStream {
        let (mut stream, _) = self.0.accept().await.unwrap();
        read_request(&mut stream).await;
        stream
    }

    /// Answers `count` concurrent requests, and returns their connections.
    async fn fill_pool(&self, client: &Arc<HttpClient>, count: usize) -> Vec<TcpStream> {
        client.pool.assume_concurrent_server();
        let (mut requests, mut streams) = (Vec::new(), Vec::new());
        for _ in 0..count {
            requests.push(get(client));
            streams.push(self.accept().await);
        }
        for (request, stream) in requests.into_iter().zip(&mut streams) {
            answer(stream, NO_CONTENT, request).await.unwrap();
        }
        streams
    }

    fn assert_no_new_connection(&self) {
        assert!(self.0.poll_accept(&mut Context::from_waker(Waker::noop())).is_pending());
    }
}

type Outcome = Result<HttpResponse, RequestError>;

fn get(client: &Arc<HttpClient>) -> JoinHandle<Outcome> {
    let client = Arc::clone(client);
    task::spawn("request", async move {
        client.request(Method::GET, "//a?b", HeaderMap::new(), Bytes::new()).await
    })
}

async fn read_request(stream: &mut TcpStream) -> String {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap().into());
    }
    head
}

async fn answer(stream: &mut TcpStream, response: &str, request: JoinHandle<Outcome>) -> Outcome {
    stream.write_all(response.as_bytes()).await.unwrap();
    request.await.unwrap()
}

async fn error_of(request: JoinHandle<Outcome>) -> String {
    request.await.unwrap().unwrap_err().to_string()
}

async fn assert_closed(stream: &mut TcpStream) {
    assert!(timeout(Duration::from_secs(60), stream.read_u8()).await.unwrap().is_err());
}

#[tokio::test]
async fn the_address_filter_covers_names_and_literals() {
    let service = Service::start().await;
    for host in ["localhost", "127.0.0.1", "[::ffff:127.0.0.1]"] {
        // Without a pool, requests take the same way as those that are repeated.
        for max_idle in [0, 3] {
            let client = service.client(|config| {
                config.url = format!("http://{host}:{}", service.port());
                config.only_public_addresses = true;
                config.max_idle = max_idle;
            });
            let error = error_of(get(&client)).await;
            assert!(error.contains("is in a private network"), "{host}: {error}");
        }
    }
    service.assert_no_new_connection();
}

/// A browser's URL parser would remove the dot segments, and escape the quotes.
#[tokio::test]
async fn a_path_is_sent_unchanged() {
    const PATH: &str = "/a/../b/%2E/c?name='d'";
    let service = Service::start().await;
    let client = service.client(|_| ());
    let request = task::spawn("request", async move {
        client.request(Method::GET, PATH, HeaderMap::new(), Bytes::new()).await
    });
    let (mut stream, _) = service.0.accept().await.unwrap();
    let head = read_request(&mut stream).await;
    assert!(head.starts_with(&format!("GET {PATH} HTTP/1.1\r\n")), "{head}");
    answer(&mut stream, NO_CONTENT, request).await.unwrap();
}

#[tokio::test]
async fn redirects_are_not_followed_by_default() {
    let (service, other) = (Service::start().await, Service::start().await);
    let request = get(&service.client(|_| ()));
    let location = format!("location: http://127.0.0.1:{}/", other.port());
    let redirect = format!("HTTP/1.1 307 Moved\r\n{location}\r\ncontent-length: 0\r\n\r\n");
    assert_eq!(answer(&mut service.accept().await, &redirect, request).await.unwrap().status, 307);
    other.assert_no_new_connection();
}

#[tokio::test]
async fn idle_connections_are_limited_reused_and_closed_with_the_client() {
    let service = Service::start().await;
    let client = service.client(|config| config.max_idle = 1);
    let mut streams = service.fill_pool(&client, 2).await;
    assert_closed(&mut streams[1]).await;
    let request = get(&client);
    let host = service.0.local_addr().unwrap();
    let expected = format!("GET //a?b HTTP/1.1\r\nuser-agent: {PRODUCT}\r\nhost: {host}\r\n\r\n");
    assert_eq!(read_request(&mut streams[0]).await, expected);
    answer(&mut streams[0], NO_CONTENT, request).await.unwrap();
    drop(client);
    assert_closed(&mut streams[0]).await;
}

#[tokio::test]
async fn consecutive_requests_share_one_connection() {
    let service = Service::start().await;
    let client = service.client(|_| ());
    let requests = task::spawn("requests", async move {
        for _ in 0..100 {
            client.request(Method::GET, "/", HeaderMap::new(), Bytes::new()).await.unwrap();
        }
    });
    let (mut stream, _) = service.0.accept().await.unwrap();
    stream.set_nodelay(true).unwrap();
    let responses = async {
        for _ in 0..100 {
            read_request(&mut stream).await;
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\n").await.unwrap();
            tokio::time::sleep(Duration::from_millis(1)).await;
            stream.write_all(b"body").await.unwrap();
        }
    };
    tokio::select! {
        () = responses => requests.await.unwrap(),
        _ = service.0.accept() => panic!("the client opened a second connection"),
    }
}

#[tokio::test]
async fn a_request_that_fails_on_a_new_connection_is_not_repeated() {
    let service = Service::start().await;
    let request = get(&service.client(|_| ()));
    drop(service.accept().await);
    assert_eq!(error_of(request).await, CLOSED);
    service.assert_no_new_connection();
}

#[tokio::test]
async fn a_request_that_fails_on_a_reused_connection_is_repeated_on_a_new_one() {
    let service = Service::start().await;
    let client = service.client(|_| ());
    let mut idle = service.fill_pool(&client, 1).await;
    let request = get(&client);
    read_request(&mut idle[0]).await;
    drop(idle);
    let response = "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nbody";
    assert_eq!(answer(&mut service.accept().await, response, request).await.unwrap().body, "body");
}

/// The request itself may make the service close the connection, so it is retried only once.
#[tokio::test]
async fn a_failed_request_is_not_repeated_on_every_idle_connection() {
    let service = Service::start().await;
    let client = service.client(|_| ());
    let mut idle = JoinSet::new();
    for mut stream in service.fill_pool(&client, 3).await {
        // Closes the connection when a request arrives.
        idle.spawn(async move { drop(stream.read_u8().await) });
    }
    drop(service);
    let result = get(&client).await.unwrap();
    assert!(matches!(result, Err(RequestError::Connect(_))), "{result:?}");
    while idle.try_join_next().is_some() {}
    assert_eq!(idle.len(), 2);
}

#[tokio::test]
async fn a_long_body_is_skipped_or_refused_and_closes_its_connection() {
    let service = Service::start().await;
    let refused = Err("invalid response: length limit exceeded".to_owned());
    for (skips, expected) in [(true, Ok(Bytes::new())), (false, refused)] {
        let client = service.client(|config| config.skips_long_bodies = skips);
        let request = get(&client);
        let mut stream = service.accept().await;
        let response = "HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\n12345";
        let result = answer(&mut stream, response, request).await;
        assert_eq!(
            result.map(|response| response.body).map_err(|error| error.to_string()),
            expected
        );
        assert_closed(&mut stream).await;
    }
}

#[tokio::test]
async fn a_timeout_closes_the_connection() {
    let service = Service::start().await;
    for sent in ["", "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\n12"] {
        let client = service.client(|_| ());
        let request = get(&client);
        let mut stream = service.accept().await;
        stream.write_all(sent.as_bytes()).await.unwrap();
        tokio::time::pause();
        assert_eq!(error_of(request).await, "no response within 60000 ms");
        tokio::time::resume();
        assert_closed(&mut stream).await;
    }
}

#[tokio::test]
async fn requests_do_not_wait_for_the_connection_attempts_of_others() {
    let service = Service::start().await;
    let client = service.client(|config| config.max_idle = 1);
    let requests = [get(&client), get(&client), get(&client)];
    for mut stream in [service.accept().await, service.accept().await, service.accept().await] {
        stream.write_all(NO_CONTENT.as_bytes()).await.unwrap();
    }
    for request in requests {
        assert_eq!(request.await.unwrap().unwrap().status, 204);
    }
}

#[tokio::test]
async fn idle_connections_expire() {
    let service = Service::start().await;
    let client = service.client(|_| ());
    let mut idle = service.fill_pool(&client, 1).await;
    tokio::time::pause();
    tokio::time::sleep(2 * crate::IDLE_TIMEOUT).await;
    tokio::time::resume();
    assert_closed(&mut idle[0]).await;
}

/// The idle connections stay silent, as if a firewall had dropped them.
#[tokio::test]
async fn after_a_timeout_the_next_request_gets_a_new_connection() {
    let service = Service::start().await;
    let client = service.client(|config| config.timeout = Duration::from_secs(20));
    let mut idle = service.fill_pool(&client, 3).await;
    let request = get(&client);
    read_request(&mut idle[2]).await;
    tokio::time::pause();
    assert_eq!(error_of(request).await, "no response within 20000 ms");
    tokio::time::resume();
    let request = get(&client);
    let mut stream = timeout(Duration::from_secs(60), service.accept()).await.unwrap();
    answer(&mut stream, NO_CONTENT, request).await.unwrap();
}

#[tokio::test]
async fn a_server_with_one_thread_gets_the_requests_of_all_clients() {
    let service = Service::start().await;
    let clients =
        [(); 2].map(|()| service.client(|config| config.timeout = Duration::from_secs(20)));
    let requests: Vec<_> = clients.iter().cycle().take(4).map(get).collect();
    task::spawn("server", async move {
        loop {
            let mut stream = service.accept().await;
            stream.write_all(NO_CONTENT.as_bytes()).await.unwrap();
            assert_closed(&mut stream).await;
        }
    });
    for request in requests {
        assert_eq!(request.await.unwrap().unwrap().status, 204);
    }
}

fn redirect_to(service: &Service) -> String {
    let location = format!("location: http://127.0.0.1:{}/new", service.port());
    format!("HTTP/1.1 307 Moved\r\n{location}\r\ncontent-length: 0\r\n\r\n")
}

#[tokio::test]
async fn credentials_follow_a_redirect_only_within_their_origin() {
    let (service, other) = (Service::start().await, Service::start().await);
    let request = get(&service.client(|config| {
        config.redirects = Redirects::AnyOrigin;
        config.basic = Some(("u".into(), "p".into()));
        config.headers = vec![("x-site".into(), "secret".into())];
    }));
    let mut stream = service.accept().await;
    stream.write_all(redirect_to(&service).as_bytes()).await.unwrap();
    let head = read_request(&mut stream).await;
    assert!(head.contains("Basic dTpw") && head.contains("secret"), "{head}");
    stream.write_all(redirect_to(&other).as_bytes()).await.unwrap();
    let (mut stream, _) = other.0.accept().await.unwrap();
    let host = other.0.local_addr().unwrap();
    let expected = format!("GET /new HTTP/1.1\r\nuser-agent: {PRODUCT}\r\nhost: {host}\r\n\r\n");
    assert_eq!(read_request(&mut stream).await, expected);
    assert_eq!(answer(&mut stream, NO_CONTENT, request).await.unwrap().redirects, [307, 307]);
}

#[tokio::test]
async fn the_address_filter_covers_redirects() {
    let (service, other) = (Service::start().await, Service::start().await);
    let mut client = service.client(|config| config.redirects = Redirects::AnyOrigin);
    // The first pool exists already, so its server passes for a public one.
    Arc::get_mut(&mut client).unwrap().config.only_public_addresses = true;
    let request = get(&client);
    let error = answer(&mut service.accept().await, &redirect_to(&other), request).await;
    assert!(error.unwrap_err().to_string().contains("is in a private network"));
    other.assert_no_new_connection();
}

#[tokio::test]
async fn the_address_filter_covers_servers_behind_a_proxy() {
    let (service, proxy) = (Service::start().await, Service::start().await);
    let variable =
        |name: &str| (name == "HTTP_PROXY").then(|| format!("127.0.0.1:{}", proxy.port()));
    let selected = Proxy::select(&Origin::parse("http://service.test").unwrap(), variable).unwrap();
    assert!(selected.is_some());
    let origin = Origin::parse(&format!("http://localhost:{}", service.port())).unwrap();
    let endpoint = origin.endpoint(&OutboundTlsConfig::default(), true).unwrap();
    let result = Route::new(origin, endpoint, selected).connect().await;
    assert!(matches!(result, Err(crate::ConnectError::PrivateAddress(_))));
    proxy.assert_no_new_connection();
}

#[test]
fn only_unreserved_characters_are_not_escaped() {
    assert_eq!(percent_encode("aZ09-._~ /+%*\0\x7fé"), "aZ09-._~%20%2F%2B%25%2A%00%7F%C3%A9");
}

#[test]
fn an_invalid_port_is_rejected_instead_of_replaced_by_the_default() {
    let port = |url: &str| {
        Origin::parse(url).ok()?.host_and_port().rsplit(':').next()?.parse::<u16>().ok()
    };
    for url in ["http://a:99999", "http://a:80a/b", "https://[::1]:65536"] {
        assert_eq!(port(url), None, "{url}");
    }
    assert_eq!(port("http://a"), Some(80));
    assert_eq!(port("http://a:/b"), Some(80));
    assert_eq!(port("https://[::1]"), Some(443));
    assert_eq!(port("https://[::1]:8443"), Some(8443));
}

#[test]
fn a_url_is_split_into_server_and_path() {
    for (url, server, path) in [
        ("https://a", "https://a", "/"),
        ("https://a:1?b#c", "https://a:1", "/?b"),
        ("https://a/?next=http://b/c", "https://a", "/?next=http://b/c"),
        ("a/?next=http://b/c", "a", "/?next=http://b/c"),
    ] {
        assert_eq!(split_url(url), (server, path.to_owned()));
    }
}
