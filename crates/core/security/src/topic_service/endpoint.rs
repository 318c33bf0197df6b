//! Sends a question to the topic service, and reads its response, like EMQX's `emqx_authz_http` or
//! the backend `http` of mosquitto-go-auth.

use std::time::Duration;

use hyper::header::{CONTENT_TYPE, HeaderValue};
use sha2::{Digest, Sha256};
use sluice_limits::KB;
use sluice_outbound::{
    HttpClient, HttpClientConfig, HttpResponse, OutboundTlsConfig, Pem, RequestError, split_url,
};
use sluice_settings::Reader;

use crate::credentials::database_login::Login;
use crate::providers::http::dialect::{Dialect, ResponseMode};
use crate::providers::http::request::{FilledRequest, RequestConfig, RequestTemplate, read_method};
use crate::providers::http::{emqx, response::check_available};
use crate::rules::question::{Question, Usage};

pub(super) const SECTION: &str = "security.mqtt.topic-service";
/// Requests of one node that are in flight. Others wait.
pub(super) const PARALLEL_REQUESTS: usize = 128;
const MAX_RESPONSE_BYTES: usize = 64 * KB;

const PLACEHOLDERS: [&str; 10] = [
    "clientId",
    "username",
    "commonName",
    "ipAddress",
    "tenant",
    "action",
    "access",
    "topic",
    "qos",
    "retain",
];
const DEFAULT_BODY: &str = concat!(
    r#"{"clientId":"${clientId}","username":"${username}","commonName":"${commonName}","#,
    r#""ipAddress":"${ipAddress}","tenant":"${tenant}","action":"${action}","topic":"${topic}","#,
    r#""qos":${qos},"retain":${retain}}"#
);

/// The values of `${access}`. Both brokers have the same number for publishing.
const READ: &str = "1";
const WRITE: &str = "2";
const GO_AUTH_SUBSCRIBE: &str = "4";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Allow,
    Deny,
    /// The service leaves the decision to the rules that follow it.
    Ignore,
}

/// Who has given an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// No proxy would respond like this.
    Service,
    /// A proxy responds in the same way while it cannot find the service.
    ServiceOrProxy,
    /// The question does not fit into a request.
    Sluice,
}

pub(super) struct Endpoint {
    client: HttpClient,
    dialect: Dialect,
    template: RequestTemplate,
    /// The placeholders on which an answer can depend.
    used: Vec<&'static str>,
    superuser: Option<RequestTemplate>,
    pub(super) timeout: Duration,
}

impl Endpoint {
    /// `None`: no service is configured, or its settings are invalid.
    pub(super) fn read(r: &mut Reader<'_>) -> Option<Self> {
        let key = |name: &str| format!("{SECTION}.{name}");
        let [url, superuser_path, body, content_type, ca, cert, private_key] =
            ["url", "superuser-path", "body", "content-type", "ca-file", "cert-file", "key-file"]
                .map(|name| r.text(&key(name)));
        let method = read_method(r, &key("method"));
        let dialect = r.choice(&key("dialect"), &Dialect::CHOICES[2..]);
        let timeout = r.millis(&key("read-timeout-ms"), 10..=60_000);
        let file = |path: &str| Pem::File(path.into());
        let service = HttpClientConfig {
            headers: r.pairs(&key("headers")),
            url: url?.to_owned(),
            tls: OutboundTlsConfig {
                ca: ca.map(file),
                client_certificate: cert.map(file).zip(private_key.map(file)),
            },
            timeout,
            max_response_bytes: MAX_RESPONSE_BYTES,
            max_idle: PARALLEL_REQUESTS,
            redirects: dialect.redirects(),
            ..HttpClientConfig::default()
        };
        let content_type = content_type.unwrap_or_default();
        let is_json = content_type.to_ascii_lowercase().contains("json");
        let config = RequestConfig {
            url: &service.url,
            headers: &service.headers,
            method,
            body: body.or(is_json.then_some(DEFAULT_BODY)),
            content_type,
            dialect,
            placeholders: &PLACEHOLDERS,
        };
        let create = || {
            if cert.is_some() != private_key.is_some() {
                return Err("set both cert-file and key-file, or neither".into());
            }
            let template = RequestTemplate::with(&config)?;
            let superuser = superuser_path.map(|path| {
                if dialect == Dialect::Emqx || !path.starts_with('/') {
                    return Err("superuser-path needs a go-auth dialect, and a leading /".into());
                }
                let url = &format!("{}{path}", split_url(config.url).0);
                let body =
                    if is_json { r#"{"username":"${username}"}"# } else { "username=${username}" };
                RequestTemplate::with(&RequestConfig { url, body: Some(body), ..config.clone() })
            });
            let superuser = superuser.transpose()?;
            let is_used = |name: &&str| {
                // A tenant never waits for the request of another one.
                *name == "tenant"
                    || (*name == "username" && dialect != Dialect::Emqx)
                    || superuser.iter().chain([&template]).any(|it| it.sends(name))
            };
            let used = PLACEHOLDERS.into_iter().filter(is_used).collect();
            let client = HttpClient::new(&service).map_err(|error| error.to_string())?;
            Ok(Self { client, dialect, template, used, superuser, timeout })
        };
        r.checked(SECTION, create())
    }

    /// The same for all questions that lead to the same requests.
    pub(super) fn digest(&self, login: &Login, question: &Question) -> [u8; 32] {
        let address = login.address.filter(|_| self.used.contains(&"ipAddress"));
        let address = address.map(|address| address.to_string());
        let values = Values { login, address: address.as_deref(), question, access: READ };
        let mut digest = Sha256::new();
        digest.update([question.usage as u8]);
        for value in self.used.iter().map(|name| values.get(name)) {
            digest.update(value.map_or(u64::MAX, |text| text.len() as u64).to_be_bytes());
            digest.update(value.unwrap_or_default());
        }
        digest.finalize().into()
    }

    /// Whether the service decides about the topic of each message. Otherwise, a subscription stands
    /// for its messages.
    pub(super) fn decides_each_topic(&self) -> bool {
        matches!(self.dialect, Dialect::GoAuth(_))
    }

    /// Fails if the service gives no answer.
    pub(super) async fn ask(
        &self,
        login: &Login,
        question: &Question,
    ) -> Result<(Answer, Origin), String> {
        let address = login.address.map(|address| address.to_string());
        let access = if question.usage == Usage::Publish { WRITE } else { READ };
        let values = Values { login, address: address.as_deref(), question, access };
        if let Dialect::GoAuth(mode) = self.dialect {
            return self.ask_go_auth(mode, values).await;
        }
        let response = self.send(&self.template, values).await?;
        response.map_or(Ok((Answer::Deny, Origin::Sluice)), emqx_answer)
    }

    async fn ask_go_auth(
        &self,
        mode: ResponseMode,
        values: Values<'_>,
    ) -> Result<(Answer, Origin), String> {
        if values.login.username.is_none() {
            return Ok((Answer::Deny, Origin::Sluice));
        }
        let accesses: &[&str] = match values.question.usage {
            Usage::Publish => &[WRITE],
            Usage::Receive => &[READ],
            Usage::Subscribe if values.question.topic.contains(['+', '#']) => &[GO_AUTH_SUBSCRIBE],
            // As with rules, a subscription to a single denied topic is refused.
            Usage::Subscribe => &[GO_AUTH_SUBSCRIBE, READ],
        };
        for &access in accesses {
            let origin = match self.send(&self.template, Values { access, ..values }).await? {
                Some(response) if mode.accepts(&response)? => continue,
                Some(_) => Origin::ServiceOrProxy,
                None => Origin::Sluice,
            };
            let response = match &self.superuser {
                Some(template) => self.send(template, values).await?,
                None => None,
            };
            let is_superuser = response.map_or(Ok(false), |response| mode.accepts(&response))?;
            return Ok((if is_superuser { Answer::Allow } else { Answer::Deny }, origin));
        }
        Ok((Answer::Allow, Origin::Service))
    }

    /// `Ok(None)`: the values do not fit into a request, so a retry would not help.
    async fn send(
        &self,
        template: &RequestTemplate,
        values: Values<'_>,
    ) -> Result<Option<HttpResponse>, String> {
        let Ok(FilledRequest { method, path, headers, body }) =
            template.fill_with(|name| values.get(name), String::new)
        else {
            return Ok(None);
        };
        match self.client.request(method, &path, headers, body.into()).await {
            Err(RequestError::InvalidPath) => Ok(None),
            result => result.map_err(|error| error.to_string()).and_then(check_available).map(Some),
        }
    }
}

#[derive(Clone, Copy)]
struct Values<'a> {
    login: &'a Login,
    address: Option<&'a str>,
    question: &'a Question,
    access: &'static str,
}

impl<'a> Values<'a> {
    fn get(self, placeholder: &str) -> Option<&'a str> {
        let Self { login, question, .. } = self;
        match placeholder {
            "clientId" => Some(&login.client_id),
            "username" => login.username.as_deref(),
            "commonName" => login.cn.as_deref(),
            "ipAddress" => self.address,
            "tenant" => login.tenant.as_deref(),
            "action" => {
                Some(if question.usage == Usage::Publish { "publish" } else { "subscribe" })
            }
            "access" => Some(self.access),
            "topic" => Some(&question.topic),
            "qos" => Some(["0", "1", "2"][question.qos as usize]),
            "retain" => Some(if question.retain { "true" } else { "false" }),
            _ => None,
        }
    }
}

/// EMQX ignores all other responses. But a proxy gives them while the service is away.
fn emqx_answer(mut response: HttpResponse) -> Result<(Answer, Origin), String> {
    response.headers.entry(CONTENT_TYPE).or_insert(HeaderValue::from_static("application/json"));
    let body = emqx::parse(&response);
    match (response.status, body.as_ref().and_then(|body| body.get("result")?.as_str())) {
        (204, _) | (200, Some("allow")) => Ok((Answer::Allow, Origin::Service)),
        (200, Some("deny")) => Ok((Answer::Deny, Origin::Service)),
        (200, Some("ignore")) => Ok((Answer::Ignore, Origin::Service)),
        (403, _) => Ok((Answer::Ignore, Origin::ServiceOrProxy)),
        (200, _) => Err("the response has no valid result".into()),
        (status, _) => Err(format!("the service responded with status {status}")),
    }
}
