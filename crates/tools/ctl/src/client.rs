//! Sends requests to the REST API. If the token has expired, gets a new one.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use ureq::http::{Method, Request, Response};
use ureq::{Agent, Body};

use super::context::{Contexts, DEFAULT_CONTEXT, LoginContext};
use super::error::CtlError;
use super::password::read_password;

const DEFAULT_URL: &str = "http://localhost:8083";
pub(crate) const DEFAULT_USERNAME: &str = "admin";
const LOGIN_PATH: &str = "/api/auth/login";
const OIDC_LOGIN_PATH: &str = "/api/auth/oidc/finish";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the broker may send nothing before the connection counts as dead. During a backup, a
/// cluster can be silent for several minutes.
const READ_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// A larger body is announced first, so that the broker can refuse it before it is sent.
const LARGE_BODY_BYTES: usize = 64 << 10;

/// The help heading for options shared by all commands.
pub(crate) const GLOBAL: &str = "Global options";

/// Which broker to use. Defaults to the stored login.
#[derive(Debug, Args)]
pub struct ConnectionArgs {
    /// Address of the broker's HTTP port, for example http://localhost:8083.
    #[arg(long, global = true, env = "SLUICE_URL", help_heading = GLOBAL)]
    pub(crate) url: Option<String>,
    /// API key or access token, instead of a stored login.
    #[arg(long, global = true, env = "SLUICE_TOKEN", hide_env_values = true, help_heading = GLOBAL)]
    pub(crate) token: Option<String>,
    /// Name of the stored login to use.
    #[arg(long, global = true, env = "SLUICE_CONTEXT", help_heading = GLOBAL)]
    pub(crate) context: Option<String>,
    /// PEM file with the CA certificates to trust.
    #[arg(long, global = true, value_name = "FILE", help_heading = GLOBAL)]
    pub(crate) ca: Option<PathBuf>,
}

/// A client for the REST API of one broker.
pub(crate) struct Client {
    agent: Agent,
    contexts: Contexts,
    context_name: String,
    context: LoginContext,
}

impl Client {
    pub(crate) fn new(args: &ConnectionArgs, contexts: Contexts) -> Result<Self, CtlError> {
        let context_name = args.context.clone().unwrap_or_else(|| DEFAULT_CONTEXT.to_owned());
        let stored = contexts.get(&context_name).cloned();
        let url = args.url.as_deref().map(|url| url.trim_end_matches('/'));
        // Never send a stored token to a different address.
        let stored = stored.filter(|stored| url.is_none_or(|url| url == stored.url));
        let mut context = stored.unwrap_or_else(|| LoginContext {
            url: url.unwrap_or(DEFAULT_URL).to_owned(),
            token: String::new(),
            refresh_token: String::new(),
            ca: None,
        });
        if let Some(token) = &args.token {
            (context.token, context.refresh_token) = (token.clone(), String::new());
        }
        if let Some(ca) = &args.ca {
            context.ca = Some(std::path::absolute(ca)?);
        }
        Ok(Self { agent: agent(context.ca.as_deref())?, contexts, context_name, context })
    }

    pub(crate) fn url(&self) -> &str {
        &self.context.url
    }

    /// Logs in, and stores the tokens.
    pub(crate) fn log_in(&mut self, username: &str, password: &str) -> Result<(), CtlError> {
        let body =
            json!({ "username": username, "password": password, "rotateRefreshToken": true });
        self.fetch_and_store_tokens(LOGIN_PATH, &body)
    }

    /// Logs in without storing the tokens, which a container could not do.
    fn log_in_for_this_command(&mut self) -> Result<(), CtlError> {
        let password =
            read_password(&format!("Password for {DEFAULT_USERNAME} at {}", self.url()))?;
        let body = json!({ "username": DEFAULT_USERNAME, "password": password });
        self.context.token = self.fetch_tokens(LOGIN_PATH, &body)?.token;
        Ok(())
    }

    pub(crate) fn finish_oidc_login(&mut self, body: &Value) -> Result<(), CtlError> {
        self.fetch_and_store_tokens(OIDC_LOGIN_PATH, body)
    }

    /// Uses the stored address and tokens, even if the arguments name others.
    pub(crate) fn revoke_stored_login(&mut self) -> Result<(), CtlError> {
        let Some(stored) = self.contexts.get(&self.context_name) else { return Ok(()) };
        self.context = stored.clone();
        self.agent = agent(self.context.ca.as_deref())?;
        self.post("/api/auth/logout", &json!({})).map(drop)
    }

    pub(crate) fn delete_stored_login(&mut self) -> Result<(), CtlError> {
        self.store(None)
    }

    fn store(&mut self, context: Option<LoginContext>) -> Result<(), CtlError> {
        self.contexts = self.contexts.update(&self.context_name, |_| Ok(context))?;
        Ok(())
    }

    fn fetch_and_store_tokens(&mut self, path: &str, body: &Value) -> Result<(), CtlError> {
        self.context = self.fetch_tokens(path, body)?;
        self.store(Some(self.context.clone()))
    }

    /// Returns this context with new tokens.
    fn fetch_tokens(&self, path: &str, body: &Value) -> Result<LoginContext, CtlError> {
        let tokens = read_json(self.send(&Method::POST, path, Some(body))?)?;
        let text = |name: &str| tokens[name].as_str().unwrap_or_default().to_owned();
        let (token, refresh_token) = (text("token"), text("refreshToken"));
        Ok(LoginContext { token, refresh_token, ..self.context.clone() })
    }

    /// Uses the refresh token that is stored now, because another command may have replaced it.
    fn renew_login(&mut self) -> Result<(), CtlError> {
        let mut renewed = self.context.clone();
        self.contexts = self.contexts.update(&self.context_name, |stored| {
            let Some(stored) = stored.filter(|stored| stored.url == self.context.url) else {
                return Err(not_logged_in(self.url()));
            };
            let body = json!({ "refreshToken": stored.refresh_token });
            renewed = self.fetch_tokens("/api/auth/token", &body)?;
            Ok(Some(renewed.clone()))
        })?;
        self.context = renewed;
        Ok(())
    }

    pub(crate) fn get(&mut self, path: &str, query: &[(&str, &str)]) -> Result<Value, CtlError> {
        read_json(self.request(&Method::GET, &with_query(path, query), None)?)
    }

    pub(crate) fn post(&mut self, path: &str, body: &Value) -> Result<Value, CtlError> {
        read_json(self.request(&Method::POST, path, Some(body))?)
    }

    pub(crate) fn put(&mut self, path: &str, body: &Value) -> Result<Value, CtlError> {
        read_json(self.request(&Method::PUT, path, Some(body))?)
    }

    pub(crate) fn delete(&mut self, path: &str, query: &[(&str, &str)]) -> Result<(), CtlError> {
        self.request(&Method::DELETE, &with_query(path, query), None).map(drop)
    }

    pub(crate) fn delete_and_read(
        &mut self,
        path: &str,
        query: &[(&str, &str)],
    ) -> Result<Value, CtlError> {
        read_json(self.request(&Method::DELETE, &with_query(path, query), None)?)
    }

    /// Sends a GET request and returns the response, so that the caller can stream its body.
    pub(crate) fn stream(
        &mut self,
        path: &str,
        query: &[(&str, &str)],
    ) -> Result<Response<Body>, CtlError> {
        self.request(&Method::GET, &with_query(path, query), None)
    }

    /// Sends a request. If the broker refuses it with 401 or 403, the token may have expired or
    /// be missing, so the client gets a new token and tries once more.
    fn request(
        &mut self,
        method: &Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Response<Body>, CtlError> {
        let response = self.send(method, path, body);
        if !matches!(response, Err(CtlError::NotAllowed(_))) {
            return response;
        }
        if !self.context.refresh_token.is_empty() {
            self.renew_login()?;
        } else if self.context.token.is_empty() && is_interactive() {
            self.log_in_for_this_command()?;
        } else {
            return response;
        }
        self.send(method, path, body)
    }

    fn send(
        &self,
        method: &Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Response<Body>, CtlError> {
        let url = &self.context.url;
        let mut request = Request::builder().method(method).uri(format!("{url}{path}"));
        request = request.header("X-Api-Dialect", "sluice");
        if !self.context.token.is_empty() {
            request = request.header("Authorization", format!("Bearer {}", self.context.token));
        }
        let text = body.map(Value::to_string).unwrap_or_default();
        if body.is_some() {
            request = request.header("Content-Type", "application/json");
        }
        if text.len() > LARGE_BODY_BYTES {
            request = request.header("Expect", "100-continue");
        }
        let invalid = |error: ureq::http::Error| CtlError::Other(format!("{url}: {error}"));
        let request = request.body(text).map_err(invalid)?;
        let failed = |error: ureq::Error| {
            let reason = match error {
                // Omit the `io: ` prefix that ureq adds.
                ureq::Error::Io(error) => error.to_string(),
                other => other.to_string(),
            };
            CtlError::Other(format!("no response from {url}: {reason}"))
        };
        let mut response = self.agent.run(request).map_err(failed)?;
        let status = response.status().as_u16();
        if status < 400 {
            return Ok(response);
        }
        let error: Value = response.body_mut().read_json().unwrap_or_default();
        let message = match error["message"].as_str() {
            Some(message) => message.to_owned(),
            None => format!("{url} answered with status {status}"),
        };
        Err(match status {
            401 if [LOGIN_PATH, OIDC_LOGIN_PATH].contains(&path) => CtlError::NotAllowed(message),
            401 if self.context.token.is_empty() => not_logged_in(url),
            401 => CtlError::NotAllowed(format!(
                "the login or API key is not valid at {url}: run `sluice ctl login`"
            )),
            403 => CtlError::NotAllowed(message),
            404 => CtlError::NotFound(message),
            _ => CtlError::Other(message),
        })
    }
}

/// Whether somebody would see a prompt, and could answer it.
fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

fn not_logged_in(url: &str) -> CtlError {
    CtlError::NotAllowed(format!("not logged in to {url}: run `sluice ctl login`"))
}

/// Builds an HTTP client that trusts the certificates in the file `ca`, or else those of the
/// system.
fn agent(ca: Option<&Path>) -> Result<Agent, CtlError> {
    let config = Agent::config_builder()
        .http_status_as_error(false)
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .timeout_per_read(Some(READ_TIMEOUT));
    super::https::agent(config.build(), ca).map_err(CtlError::Other)
}

/// Parses the response body as JSON. Returns null if the body is empty.
fn read_json(mut response: Response<Body>) -> Result<Value, CtlError> {
    // `with_config` removes ureq's limit of 10 MiB, which a single retained message can exceed.
    let text = response.body_mut().with_config().lossy_utf8(true).read_to_string();
    let text = text.map_err(|error| CtlError::Other(format!("incomplete response: {error}")))?;
    if text.is_empty() {
        return Ok(Value::Null);
    }
    text.parse().map_err(|_| {
        CtlError::Other("the response is not JSON: is this the HTTP port of a broker?".into())
    })
}

pub(crate) fn with_query(path: &str, query: &[(&str, &str)]) -> String {
    let mut url = path.to_owned();
    for (index, (name, value)) in query.iter().enumerate() {
        url.push(if index == 0 { '?' } else { '&' });
        url.push_str(name);
        url.push('=');
        url.push_str(&escape(value));
    }
    url
}

/// Escapes a string for the path or the query of a URL.
pub(crate) fn escape(text: &str) -> String {
    /// Everything but the unreserved characters of RFC 3986.
    const ESCAPED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, ESCAPED).to_string()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_refused_body_is_not_sent_and_the_path_is_unchanged() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = Some(format!("http://{}", listener.local_addr().unwrap()));
        let server = std::thread::spawn(move || {
            let (stream, _) = listener.accept().unwrap();
            let mut lines = BufReader::new(&stream).lines().map(Result::unwrap);
            let head: Vec<_> = lines.by_ref().take_while(|line| !line.is_empty()).collect();
            (&stream).write_all(b"HTTP/1.1 413 Too Large\r\ncontent-length: 0\r\n\r\n").unwrap();
            let body_bytes: usize = lines.map(|line| line.len()).sum();
            (head, body_bytes)
        });
        let args = ConnectionArgs { url, token: None, context: None, ca: None };
        let mut client = Client::new(&args, Contexts::default()).unwrap();
        // By default, ureq sends the body if the server is silent for a second.
        let config = Agent::config_builder().timeout_await_100(None);
        let config = config.http_status_as_error(false).proxy(None).build();
        client.agent = crate::https::agent(config, None).unwrap();
        let error =
            client.put("/api/schemas/..", &json!("x".repeat(LARGE_BODY_BYTES))).unwrap_err();
        assert!(error.to_string().ends_with("answered with status 413"), "{error}");
        drop(client);
        let (head, body_bytes) = server.join().unwrap();
        assert_eq!((head[0].as_str(), body_bytes), ("PUT /api/schemas/.. HTTP/1.1", 0));
    }

    /// By default, ureq reads at most 10 MiB.
    #[test]
    fn a_large_response_is_read() {
        let bytes = 11 << 20;
        let body = Body::builder().data(format!("\"{}\"", "x".repeat(bytes)));
        let value = read_json(Response::new(body)).unwrap();
        assert_eq!(value.as_str().map(str::len), Some(bytes));
    }

    /// Without a timeout, `sluice backup` waits forever on a dead connection. But a healthy cluster
    /// sends nothing while the backup waits for all nodes to commit. It waits up to three times,
    /// each for at most 65 s (one minute plus the default `redis.replica-lag-ms`).
    #[test]
    fn reads_time_out_later_than_the_waits_of_a_cluster_backup() {
        let timeout = agent(None).unwrap().config().timeout_per_read();
        assert!(timeout > Some(Duration::from_secs(3 * 65)), "{timeout:?}");
    }

    #[test]
    fn values_in_queries_are_escaped() {
        let query = [("topicName", "a/b c+#ü"), ("limit", "5")];
        assert_eq!(with_query("/x", &query), "/x?topicName=a%2Fb%20c%2B%23%C3%BC&limit=5");
        assert_eq!(with_query("/x", &[]), "/x");
    }
}
