//! Tests of the HTTP server without the REST API.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;
use sluice_limits as limits;
use sluice_telemetry::task;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::http::connection::ADMIN_REQUEST_MS;

struct FakeHealth(Mutex<Vec<Component>>);

impl HealthSource for FakeHealth {
    fn components(&self) -> Vec<Component> {
        self.0.lock().clone()
    }
}

fn config() -> Config {
    Config {
        tls: None,
        bind: SocketAddr::from(([127, 0, 0, 1], 0)),
        health: true,
        info: true,
        prometheus: true,
        health_details: true,
        dialect: crate::Dialect::Sluice,
        proxies: crate::Proxies::default(),
    }
}

struct TestServer {
    address: SocketAddr,
    health: Arc<FakeHealth>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

async fn start(config: Config) -> TestServer {
    let health = Arc::new(FakeHealth(Mutex::new(vec![Component::up("storage")])));
    let info = Info { node_id: "node-1".into(), storage: "embedded" };
    let socket = HttpSocket::bind(&config).unwrap();
    let admin = Admin::new(&socket, &config, info, health.clone(), None).unwrap();
    let address = socket.local_addr();
    let stop = CancellationToken::new();
    let task = task::spawn("admin", admin.run(stop.clone()));
    TestServer { address, health, stop, task }
}

/// Returns the status code, the head and the body of the response.
async fn get(address: SocketAddr, path: &str) -> (u16, String, String) {
    let request = format!("GET {path} HTTP/1.1\r\nHost: sluice\r\nConnection: close\r\n\r\n");
    send(address, &request).await
}

async fn send(address: SocketAddr, request: &str) -> (u16, String, String) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut reply = String::new();
    stream.read_to_string(&mut reply).await.unwrap();
    let (head, body) = reply.split_once("\r\n\r\n").unwrap();
    let code = head.split(' ').nth(1).unwrap().parse().unwrap();
    (code, head.to_owned(), body.to_owned())
}

#[tokio::test]
async fn health_combines_the_status_of_all_components() {
    let server = start(config()).await;
    let (code, _, body) = get(server.address, "/actuator/health").await;
    let body: Value = serde_json::from_str(&body).unwrap();
    assert_eq!((code, &body["status"]), (200, &"UP".into()));
    assert_eq!(body["components"]["storage"]["status"], "UP");

    // A degraded broker still works, so it answers 200. Otherwise, a liveness probe would restart
    // it.
    server.health.0.lock().push(Component::degraded("storage", "a record is damaged"));
    let (code, _, body) = get(server.address, "/actuator/health").await;
    assert!(code == 200 && body.contains("\"status\":\"DEGRADED\""), "{body}");

    server.health.0.lock().push(Component::down("disk", "it is full"));
    let (code, _, body) = get(server.address, "/actuator/health").await;
    let body: Value = serde_json::from_str(&body).unwrap();
    assert_eq!((code, &body["status"]), (503, &"DOWN".into()));
    assert_eq!(body["components"]["disk"]["details"]["error"], "it is full");
}

#[tokio::test]
async fn health_without_details_names_no_component() {
    let server = start(Config { health_details: false, ..config() }).await;
    server.health.0.lock().push(Component::down("disk", "a secret"));
    let (code, _, body) = get(server.address, "/actuator/health").await;
    assert_eq!((code, body.as_str()), (503, "{\"status\":\"DOWN\"}"));
}

/// MET-1
#[tokio::test]
async fn info_and_metrics_are_available() {
    let server = start(config()).await;
    let (code, _, body) = get(server.address, "/actuator/info").await;
    let body: Value = serde_json::from_str(&body).unwrap();
    assert_eq!((code, &body["node"]["id"]), (200, &"node-1".into()));
    assert_eq!(body["build"]["version"], env!("CARGO_PKG_VERSION"));
    let (code, head, body) = get(server.address, "/actuator/prometheus").await;
    assert_eq!(code, 200);
    assert!(head.contains("text/plain; version=0.0.4"), "{head}");
    assert!(body.contains("\ndroppedMsgs_total "), "{body}");
}

#[tokio::test]
async fn disabled_and_unknown_endpoints_return_404() {
    let server = start(Config { prometheus: false, ..config() }).await;
    // This server has no `Api`, so it does not serve the web console at `/`.
    for path in ["/actuator/prometheus", "/", "/actuator/env"] {
        assert_eq!(get(server.address, path).await.0, 404, "{path}");
    }
    let post = "POST /actuator/info HTTP/1.1\r\nHost: s\r\nConnection: close\r\n\
                Content-Length: 0\r\n\r\n";
    assert_eq!(send(server.address, post).await.0, 405);
}

#[tokio::test]
async fn the_error_for_a_port_in_use_names_the_address_and_the_setting() {
    let server = start(config()).await;
    let occupied = Config { bind: server.address, ..config() };
    let error = HttpSocket::bind(&occupied).unwrap_err().to_string();
    assert!(
        error.contains(&server.address.to_string()) && error.contains("server.port"),
        "{error}"
    );
}

#[tokio::test]
async fn a_shutdown_does_not_wait_for_open_connections() {
    let server = start(config()).await;
    let idle = TcpStream::connect(server.address).await.unwrap();
    assert_eq!(get(server.address, "/actuator/health").await.0, 200);
    server.stop.cancel();
    server.task.await.unwrap();
    drop(idle);
    assert!(TcpStream::connect(server.address).await.is_err());
}

/// Connections that never finish their request cannot lock out new ones.
#[tokio::test]
async fn a_new_request_is_handled_although_there_are_too_many_connections() {
    let server = start(config()).await;
    let mut connections = Vec::new();
    for _ in 0..2 * limits::ADMIN_CONNECTIONS {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        stream.write_all(b"GET /actu").await.unwrap();
        connections.push(stream);
    }
    assert_eq!(get(server.address, "/actuator/info").await.0, 200);
    // The oldest connection was closed, the newest was not.
    assert_eq!(connections[0].read(&mut [0]).await.unwrap_or(0), 0);
    let last = connections.last_mut().unwrap();
    last.write_all(b"ator/info HTTP/1.1\r\nHost: s\r\nConnection: close\r\n\r\n").await.unwrap();
    let mut response = String::new();
    last.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

/// The timeout also applies to a request whose head or body arrives slowly, byte by byte.
#[tokio::test(start_paused = true)]
async fn a_slow_request_is_aborted() {
    let server = start(config()).await;
    let head = "POST /actuator/info HTTP/1.1\r\nHost: s\r\nContent-Length: 1000\r\n\r\n";
    for request in ["GET /", head] {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let since = Instant::now();
        let closed = loop {
            match tokio::time::timeout(Duration::from_secs(5), stream.read(&mut [0])).await {
                Ok(_) => break since.elapsed(),
                Err(_) => drop(stream.write_all(b"x").await),
            }
        };
        let timeout = Duration::from_millis(ADMIN_REQUEST_MS);
        assert!(closed <= timeout + Duration::from_secs(5), "{closed:?}");
    }
}

#[test]
fn the_disk_is_down_if_space_is_low_or_the_folder_is_missing() {
    let folder = tempfile::tempdir().unwrap();
    assert_eq!(disk(folder.path(), 1).problem, None);
    let full = disk(folder.path(), u64::MAX).problem.unwrap();
    assert!(full.contains("bytes are free"), "{full}");
    assert!(disk(Path::new("/nowhere/at/all"), 1).problem.is_some());
}
