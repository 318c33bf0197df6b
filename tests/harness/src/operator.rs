//! A client of the REST API.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::{Broker, Start};

pub const PASSWORD: &str = "only for the tests";
/// A change of the rewrite rules can wait twice 17 s for a dead node, and visits all sessions.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(90);

/// An HTTP response. `body` is null if the response is empty or not JSON.
#[derive(Debug)]
pub struct Response {
    pub status: u16,
    /// The whole response, including the headers.
    pub text: String,
    pub body: Value,
}

/// A REST client that is logged in to an account, or anonymous if it has no token.
pub struct Operator {
    pub address: std::net::SocketAddrV4,
    pub token: Option<String>,
}

/// Returns the options for a broker whose administrator has a known password. Call [`Start::start`]
/// to start the broker.
pub fn setup() -> Start {
    Start::new().env("SECURITY_ADMIN_PASSWORD", PASSWORD)
}

/// Like `setup`, with basic authentication enabled.
pub fn setup_basic() -> Start {
    setup().env("SECURITY_MQTT_BASIC_ENABLED", "true")
}

impl Operator {
    pub fn anonymous(broker: &Broker) -> Self {
        Self { address: broker.http_address(), token: None }
    }

    #[track_caller]
    pub fn login(broker: &Broker) -> Self {
        Self::login_as(broker, "admin", PASSWORD)
    }

    #[track_caller]
    pub fn login_as(broker: &Broker, username: &str, password: &str) -> Self {
        let mut operator = Self::anonymous(broker);
        let credentials = json!({ "username": username, "password": password });
        let response = operator.post("/api/auth/login", &credentials).ok();
        operator.token = Some(response["token"].as_str().expect("a token").to_owned());
        operator
    }

    #[track_caller]
    pub fn get(&self, path: &str) -> Response {
        self.request("GET", path, None)
    }

    #[track_caller]
    pub fn delete(&self, path: &str) -> Response {
        self.request("DELETE", path, None)
    }

    #[track_caller]
    pub fn post(&self, path: &str, body: &Value) -> Response {
        self.request("POST", path, Some(&body.to_string()))
    }

    #[track_caller]
    pub fn request(&self, method: &str, path: &str, body: Option<&str>) -> Response {
        self.request_on(TcpStream::connect(self.address).unwrap(), method, path, body)
    }

    /// Sends the request over an open connection.
    #[track_caller]
    pub fn request_on(
        &self,
        mut stream: TcpStream,
        method: &str,
        path: &str,
        body: Option<&str>,
    ) -> Response {
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
        self.send(&mut stream, method, path, body);
        let mut response = Vec::new();
        stream.read_to_end(&mut response).unwrap();
        let text = String::from_utf8_lossy(&response).into_owned();
        let (head, body) = text.split_once("\r\n\r\n").expect("an HTTP response");
        let status = head.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status");
        let parsed = serde_json::from_str(body).unwrap_or(Value::Null);
        Response { status, text: text.clone(), body: parsed }
    }

    /// Does not wait for the response.
    pub fn start_post(&self, path: &str, body: &Value) -> TcpStream {
        self.start_request("POST", path, Some(&body.to_string()))
    }

    pub(crate) fn start_request(&self, method: &str, path: &str, body: Option<&str>) -> TcpStream {
        let mut stream = TcpStream::connect(self.address).unwrap();
        self.send(&mut stream, method, path, body);
        stream
    }

    fn send(&self, stream: &mut TcpStream, method: &str, path: &str, body: Option<&str>) {
        let body = body.unwrap_or_default();
        let token = self.token.as_ref().map(|token| format!("Authorization: Bearer {token}\r\n"));
        let kind = if body.is_empty() { "" } else { "Content-Type: application/json\r\n" };
        let (token, length) = (token.unwrap_or_default(), body.len());
        write!(
            stream,
            "{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{kind}{token}\
             Content-Length: {length}\r\n\r\n{body}"
        )
        .unwrap();
    }

    // --- credentials

    /// Creates MQTT_BASIC credentials, and returns their ID. Without a password, they accept any.
    #[track_caller]
    pub fn credential(&self, name: &str, value: &Value) -> String {
        let has_password = value["password"].is_string();
        let body = json!({ "name": name, "hasPassword": has_password, "credentialsValue": value });
        let saved = self.post("/api/mqtt/client/credentials", &body).ok();
        saved["id"].as_str().expect("an id").to_owned()
    }

    /// Creates the user `app`, whose clients are APPLICATION clients and need no password. Returns
    /// the ID of its credentials.
    #[track_caller]
    pub fn application_user(&self) -> String {
        let body = json!({ "name": "app", "clientType": "APPLICATION", "hasPassword": false,
            "credentialsValue": { "userName": "app" } });
        let saved = self.post("/api/mqtt/client/credentials", &body).ok();
        saved["id"].as_str().expect("an id").to_owned()
    }

    /// Changes the value of MQTT_BASIC credentials.
    #[track_caller]
    pub fn change_credential(&self, id: &str, name: &str, value: &Value) {
        let body = json!({ "id": id, "name": name, "credentialsValue": value });
        self.post("/api/mqtt/client/credentials", &body).ok();
    }
}

impl Response {
    /// Expects success, and returns the body.
    #[track_caller]
    pub fn ok(self) -> Value {
        assert_eq!(self.status, 200, "{}", self.text);
        self.body
    }

    /// Expects an error with this status, and a JSON body with `status` and `message`.
    #[track_caller]
    pub fn refused(self, status: u16) {
        assert_eq!(self.status, status, "{}", self.text);
        assert_eq!(self.body["status"], status, "{}", self.text);
        assert!(self.body["message"].is_string(), "{}", self.text);
    }
}
