//! Lets `sluice import` read from the REST API of another broker. The login is not stored.

use std::path::Path;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use ureq::http::{Response, Uri};
use ureq::{Agent, Body};

use super::output::printable;
use super::password::read_password;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// A page of TBMQ's retained messages contains their payloads.
const MAX_REPLY_MIB: u64 = 256;
const MAX_MESSAGE_CHARS: usize = 300;
/// An import sends a request for each session, so it must outlast a brief failure.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(1)];

pub struct RestClient {
    agent: Agent,
    url: String,
    authorization: String,
    /// The body of TBMQ's login request. A long import outlasts a token.
    login: Option<Value>,
}

struct RequestFailure {
    reason: String,
    may_pass: bool,
    needs_login: bool,
}

impl RestClient {
    /// Logs in to TBMQ. Asks for the password, or reads it from standard input.
    pub fn log_in(url: &str, ca: Option<&Path>, username: &str) -> Result<Self, String> {
        let mut client = Self::anonymous(url, ca)?;
        let password = read_password(&format!("Password for {username}"));
        let password = password.map_err(|error| error.to_string())?;
        client.login = Some(json!({ "username": username, "password": password }));
        client.fetch_token()?;
        Ok(client)
    }

    fn fetch_token(&mut self) -> Result<(), String> {
        let url = format!("{}/api/auth/login", self.url);
        let reply = with_retries(|| self.agent.post(&url).send_json(&self.login));
        let reply = reply.map_err(|failure| format!("{url}: {}", failure.reason))?;
        let token = reply.as_ref().and_then(|reply| reply["token"].as_str());
        let token = token.ok_or_else(|| format!("{url}: no token; is this TBMQ's web console?"))?;
        self.authorization = format!("Bearer {token}");
        Ok(())
    }

    /// Uses an API key of EMQX. Asks for its secret, or reads it from standard input.
    pub fn with_api_key(url: &str, ca: Option<&Path>, key: &str) -> Result<Self, String> {
        let client = Self::anonymous(url, ca)?;
        let secret = read_password("Secret key").map_err(|error| error.to_string())?;
        let encoded = BASE64_STANDARD.encode(format!("{key}:{secret}"));
        Ok(Self { authorization: format!("Basic {encoded}"), ..client })
    }

    fn anonymous(url: &str, ca: Option<&Path>) -> Result<Self, String> {
        let is_http = |uri: Uri| matches!(uri.scheme_str(), Some("http" | "https"));
        if !url.parse().is_ok_and(is_http) || url.contains(['@', '?', '#']) {
            return Err("expected a URL such as https://HOST:PORT, without a password".into());
        }
        let config = Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_global(Some(REQUEST_TIMEOUT));
        let agent = super::https::agent(config.build(), ca)?;
        let url = url.trim_end_matches('/').into();
        Ok(Self { agent, url, authorization: String::new(), login: None })
    }

    /// Returns the JSON of a resource, or `None` if it does not exist.
    pub fn get(&mut self, path: &str) -> Result<Option<Value>, String> {
        let url = format!("{}{path}", self.url);
        let send = |client: &Self| {
            let request = || client.agent.get(&url).header("Authorization", &client.authorization);
            with_retries(|| request().call())
        };
        let mut reply = send(self);
        if self.login.is_some() && reply.as_ref().is_err_and(|failure| failure.needs_login) {
            self.fetch_token()?;
            reply = send(self);
        }
        reply.map_err(|failure| format!("{url}: {}", failure.reason))
    }
}

fn with_retries(
    send: impl Fn() -> Result<Response<Body>, ureq::Error>,
) -> Result<Option<Value>, RequestFailure> {
    let mut pauses = RETRY_PAUSES.into_iter();
    loop {
        match (read_reply(send()), pauses.next()) {
            (Err(failure), Some(pause)) if failure.may_pass => std::thread::sleep(pause),
            (reply, _) => return reply,
        }
    }
}

fn read_reply(sent: Result<Response<Body>, ureq::Error>) -> Result<Option<Value>, RequestFailure> {
    let mut response = sent?;
    let body = response.body_mut().with_config().limit(MAX_REPLY_MIB << 20).read_to_vec()?;
    let status = response.status().as_u16();
    let reason = match (status, serde_json::from_slice::<Value>(&body)) {
        (404, _) => return Ok(None),
        (200, Ok(json)) => return Ok(Some(json)),
        // TBMQ sends a missing value in this way.
        (200, Err(_)) if body.is_empty() => return Ok(Some(Value::Null)),
        (200, Err(_)) => "the reply is not JSON".to_owned(),
        (_, json) => match json.unwrap_or_default()["message"].as_str().map(printable) {
            Some(message) => format!("status {status}: {message:.MAX_MESSAGE_CHARS$}"),
            None => format!("status {status}"),
        },
    };
    Err(RequestFailure {
        reason,
        may_pass: status == 429 || status >= 500,
        needs_login: status == 401,
    })
}

impl From<ureq::Error> for RequestFailure {
    fn from(error: ureq::Error) -> Self {
        let (reason, may_pass) = match error {
            ureq::Error::BodyExceedsLimit(_) => {
                (format!("the reply exceeds {MAX_REPLY_MIB} MiB"), false)
            }
            // Omit the `io: ` prefix that ureq adds.
            ureq::Error::Io(error) => (error.to_string(), true),
            other => (other.to_string(), true),
        };
        Self { reason, may_pass, needs_login: false }
    }
}
