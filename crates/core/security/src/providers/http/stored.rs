//! Reads the stored configuration of the HTTP provider.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hyper::Method;
use serde::Deserialize;
use sluice_limits::KB;
use sluice_outbound::{HttpClientConfig, Redirects, percent_encode, split_url};

use super::dialect::Dialect;
use super::request::PLACEHOLDERS;
use super::response::Defaults;
use super::{HttpAuthenticator, HttpConfig};
use crate::credentials::credential::ClientType;
use crate::providers::fixed_rules::FixedRules;
use crate::providers::stored_fields::{Credentials, DefaultRules, Headers, number};
use crate::providers::{Built, stored_fields as fields};
use crate::rules::definition::{Object, parse_json};
use crate::template::PlaceholderTemplate;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Configuration {
    rest_endpoint_url: String,
    request_method: Option<String>,
    request_body: String,
    headers: Headers,
    credentials: Option<Object<Credentials>>,
    read_timeout_ms: Option<u64>,
    max_parallel_requests_count: Option<u64>,
    max_in_memory_buffer_size_in_kb: Option<u64>,
    default_client_type: Option<ClientType>,
    auth_rules: Object<DefaultRules>,
    tenant_field: Option<String>,
}

pub(crate) fn from_json(json: &str, only_public_addresses: bool) -> Built {
    let stored: Configuration = parse_json(json.as_bytes())?;
    let (method, url) = stored.method_and_url()?;
    let timeout_ms = number(stored.read_timeout_ms, "readTimeoutMs", 5000, 10..=60_000)?;
    let parallel =
        number(stored.max_parallel_requests_count, "maxParallelRequestsCount", 100, 1..=10_000)?;
    let response_kb =
        number(stored.max_in_memory_buffer_size_in_kb, "maxInMemoryBufferSizeInKb", 256, 1..=1024)?;
    let service = HttpClientConfig {
        url,
        only_public_addresses,
        timeout: Duration::from_millis(timeout_ms),
        max_response_bytes: response_kb as usize * KB,
        max_idle: parallel as usize,
        redirects: Redirects::Never,
        ..HttpClientConfig::default()
    };
    let service = fields::service(service, "restEndpointUrl", stored.headers, stored.credentials)?;
    let content_type =
        service.headers.iter().find(|(name, _)| name.eq_ignore_ascii_case("content-type"));
    let config = HttpConfig {
        content_type: content_type.map_or("application/json", |(_, value)| value).to_owned(),
        service,
        method,
        body: Some(stored.request_body),
        max_parallel: parallel as usize,
        // Like TBMQ, ask at each login.
        cache_ttl: Duration::ZERO,
        dialect: Dialect::Tbmq,
        fixed_rules: FixedRules::default(),
        tenant_field: fields::not_empty(stored.tenant_field),
        defaults: Defaults {
            client_type: stored.default_client_type.unwrap_or_default(),
            rules: stored.auth_rules.0.checked()?,
        },
    };
    Ok(Arc::new(HttpAuthenticator::new(&config)?))
}

impl Configuration {
    fn method_and_url(&self) -> Result<(Method, String), String> {
        let has_placeholders = |text: &str, field: &str| {
            let template = PlaceholderTemplate::parse(text, &PLACEHOLDERS);
            template
                .map(|found| found.has_placeholders())
                .map_err(|error| format!("{field}: {error}"))
        };
        let (origin, path) = split_url(&self.rest_endpoint_url);
        let in_path = has_placeholders(&path, "restEndpointUrl")?;
        if !has_placeholders(&self.request_body, "requestBody")? && !in_path {
            // The service would give every client the same answer.
            return Err("requestBody must identify the client, for example with ${username}".into());
        }
        let url = format!("{origin}{path}");
        match self.request_method.as_deref().unwrap_or("POST") {
            "POST" => Ok((Method::POST, url)),
            "PUT" => Ok((Method::PUT, url)),
            "PATCH" => Ok((Method::PATCH, url)),
            "GET" => Ok((Method::GET, with_query(url, &self.request_body)?)),
            _ => Err("requestMethod must be POST, GET, PUT or PATCH".into()),
        }
    }
}

/// A GET request carries the fields of the body in its query.
fn with_query(mut url: String, body: &str) -> Result<String, String> {
    let fields: BTreeMap<String, String> = serde_json::from_str(body)
        .map_err(|_| "requestBody must be a JSON object of strings if requestMethod is GET")?;
    for (name, value) in fields {
        let mut pair = format!("{}={}", percent_encode(&name), percent_encode(&value));
        for placeholder in PLACEHOLDERS.map(|name| format!("${{{name}}}")) {
            pair = pair.replace(&percent_encode(&placeholder), &placeholder);
        }
        url.push(if url.contains('?') { '&' } else { '?' });
        url.push_str(&pair);
    }
    Ok(url)
}
