//! Posts to a webhook. No error contains the path of its URL, or a response.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use hyper::{HeaderMap, Method, Uri};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sluice_outbound::{HttpClient, HttpClientConfig, Pem, split_url};
use sluice_telemetry::problems::Severity;

use super::format::Format;
use crate::problems::problem::{Problem, SeverityName};

const TIMEOUT: Duration = Duration::from_secs(10);

/// What an operator chooses, in the configuration or through the REST API.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// A secret: whoever knows it can post.
    pub url: String,
    /// `None`: according to the URL.
    pub format: Option<Format>,
    #[serde(with = "SeverityName")]
    pub min_severity: Severity,
}

impl Target {
    pub fn effective_format(&self) -> Format {
        self.format.unwrap_or_else(|| Format::for_url(&self.url))
    }

    pub(super) fn has_valid_path(&self) -> bool {
        split_url(&self.url).1.parse::<Uri>().is_ok()
    }
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Target").field("format", &self.format).finish_non_exhaustive()
    }
}

/// Notifications are rare, so each one has a connection of its own.
#[derive(Clone)]
pub struct Webhook {
    pub target: Target,
    pub(super) ca_file: Option<PathBuf>,
    pub(super) only_public_addresses: bool,
}

impl Webhook {
    /// Checks the URL and the certificates, without connecting. Blocks.
    pub fn check(&self) -> Result<(), String> {
        self.load_client().map(drop)
    }

    pub async fn send_test(&self) -> Result<(), String> {
        self.post(self.target.effective_format().test()).await
    }

    /// `until` is the time at which the problem has cleared.
    pub(in crate::problems) async fn send(
        &self,
        problem: &Problem,
        until: Option<u64>,
    ) -> Result<(), String> {
        self.post(self.target.effective_format().notification(problem, until)).await
    }

    async fn post(&self, body: Value) -> Result<(), String> {
        let (client, path) = (self.client().await?, split_url(&self.target.url).1);
        let request =
            client.request(Method::POST, &path, HeaderMap::new(), body.to_string().into());
        match request.await.map_err(|error| error.to_string())?.status {
            200..300 => Ok(()),
            status => Err(format!("the server responded with status {status}")),
        }
    }

    pub(super) async fn client(&self) -> Result<HttpClient, String> {
        let this = self.clone();
        let loaded = tokio::task::spawn_blocking(move || this.load_client()).await;
        loaded.map_err(|error| error.to_string())?
    }

    fn load_client(&self) -> Result<HttpClient, String> {
        let mut client = HttpClientConfig {
            url: self.target.url.clone(),
            headers: vec![("Content-Type".into(), "application/json".into())],
            only_public_addresses: self.only_public_addresses,
            timeout: TIMEOUT,
            skips_long_bodies: true,
            ..HttpClientConfig::default()
        };
        client.tls.ca = self.ca_file.clone().map(Pem::File);
        HttpClient::new(&client).map_err(|error| error.to_string())
    }
}
