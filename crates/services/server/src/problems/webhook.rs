//! Sends notifications. Chat services such as Slack show `text`, and ignore the other fields.

use std::time::Duration;

use hyper::{HeaderMap, Method};
use serde_json::{Value, json};
use sluice_outbound::{HttpClient, HttpClientConfig, Pem, split_url};
use sluice_telemetry::needs_escape;

use super::config::Config;
use super::history::Episode;
use super::problem::Problem;

const TIMEOUT: Duration = Duration::from_secs(10);

pub struct Webhook {
    client: HttpClient,
    path: String,
}

impl Webhook {
    /// Returns `None` if no webhook is configured. Reads certificates, so it blocks.
    pub fn new(config: &Config) -> Result<Option<Self>, String> {
        let Some(url) = &config.webhook_url else { return Ok(None) };
        let mut client = HttpClientConfig {
            url: url.clone(),
            headers: vec![("Content-Type".into(), "application/json".into())],
            timeout: TIMEOUT,
            skips_long_bodies: true,
            ..HttpClientConfig::default()
        };
        client.tls.ca = config.webhook_ca_file.clone().map(Pem::File);
        let client = HttpClient::new(&client).map_err(|error| error.to_string())?;
        Ok(Some(Self { client, path: split_url(url).1 }))
    }

    /// The error contains neither the URL nor the response.
    pub async fn send_test(&self) -> Result<(), String> {
        let text = "[TEST] Sluice will report its problems here.";
        self.post(json!({ "text": text, "event": "test" })).await
    }

    pub(super) async fn send(&self, episode: &Episode) -> Result<(), String> {
        let is_cleared = episode.until().is_some();
        self.post(json!({
            "text": chat_text(episode.problem(), is_cleared),
            "mrkdwn": false,
            "unfurl_links": false,
            "unfurl_media": false,
            "event": if is_cleared { "cleared" } else { "found" },
            "problem": episode.problem(),
            "until": episode.until(),
        }))
        .await
    }

    async fn post(&self, body: Value) -> Result<(), String> {
        let body = body.to_string().into();
        let response = self.client.request(Method::POST, &self.path, HeaderMap::new(), body).await;
        match response.map_err(|error| error.to_string())?.status {
            200..300 => Ok(()),
            status => Err(format!("the server responded with status {status}")),
        }
    }
}

fn chat_text(problem: &Problem, is_cleared: bool) -> String {
    if is_cleared {
        return escaped(&format!("[CLEARED] Sluice: {}", problem.summary));
    }
    let severity = problem.severity.text().to_uppercase();
    let mut lines = vec![
        format!("[{severity}] Sluice: {}", problem.summary),
        format!("Affected: {}", problem.affected),
    ];
    for (title, names) in [("Clients", &problem.clients), ("Nodes", &problem.nodes)] {
        lines.extend((!names.is_empty()).then(|| format!("{title}: {}", names.join(", "))));
    }
    lines.push(problem.advice.clone());
    lines.iter().map(|line| escaped(line)).collect::<Vec<_>>().join("\n")
}

/// Keeps a client ID from forging a line, mentioning a channel, or disguising a link.
fn escaped(text: &str) -> String {
    let escape = |char: char| match char {
        '&' => "&amp;".to_owned(),
        '<' => "&lt;".to_owned(),
        '>' => "&gt;".to_owned(),
        _ if needs_escape(char) => char.escape_default().to_string(),
        _ => char.to_string(),
    };
    // Other services read `@all` and Markdown's `[text](url)`. A zero-width space breaks both.
    let text = text.replace('@', "@\u{200b}").replace("](", "]\u{200b}(");
    text.chars().map(escape).collect()
}
