//! The body that each chat service accepts. A client ID must never forge a line, mention anybody,
//! or disguise a link.

use hyper::Uri;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sluice_telemetry::needs_escape;

use crate::problems::problem::{Problem, shortened};

/// Five such lines fit the strictest limit, which is Discord's 2000 characters.
const MAX_LINE_BYTES: usize = 390;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Format {
    /// `text` for Slack and compatible services, and further fields for programs.
    Slack,
    Teams,
    Discord,
    GoogleChat,
}

impl Format {
    pub const CHOICES: [(&str, Option<Self>); 5] = [
        ("auto", None),
        ("slack", Some(Self::Slack)),
        ("teams", Some(Self::Teams)),
        ("discord", Some(Self::Discord)),
        ("google-chat", Some(Self::GoogleChat)),
    ];

    /// Keeps Slack's format wherever that works, as in the older connectors of Teams.
    pub(super) fn for_url(url: &str) -> Self {
        let Ok(url) = url.parse::<Uri>() else { return Self::Slack };
        let host = format!(".{}", url.host().unwrap_or_default().to_ascii_lowercase());
        let is_in = |domain: &str| host.trim_end_matches('.').ends_with(domain);
        let imitates_slack = url.path().trim_end_matches('/').ends_with("/slack");
        if is_in(".logic.azure.com") || is_in(".api.powerplatform.com") {
            Self::Teams
        } else if (is_in(".discord.com") || is_in(".discordapp.com")) && !imitates_slack {
            Self::Discord
        } else if is_in(".chat.googleapis.com") {
            Self::GoogleChat
        } else {
            Self::Slack
        }
    }

    pub(super) fn test(self) -> Value {
        let line = "[TEST] Sluice will report its problems here.".to_owned();
        self.body(&[line], json!({ "event": "test" }))
    }

    pub(super) fn notification(self, problem: &Problem, until: Option<u64>) -> Value {
        let fields = json!({
            "mrkdwn": false,
            "unfurl_links": false,
            "unfurl_media": false,
            "event": if until.is_some() { "cleared" } else { "found" },
            "problem": problem,
            "until": until,
        });
        self.body(&lines(problem, until.is_some()), fields)
    }

    fn body(self, lines: &[String], mut fields: Value) -> Value {
        let lines: Vec<String> = lines.iter().map(|line| printable(line)).collect();
        fields["text"] = slack_text(&lines.join("\n")).into();
        match self {
            Self::Slack => fields,
            // A custom workflow has the same kind of URL, and may rely on the other fields.
            Self::Teams => {
                fields["type"] = "message".into();
                fields["attachments"] = json!([adaptive_card(lines)]);
                fields
            }
            Self::Discord => {
                json!({ "content": code_block(&lines), "allowed_mentions": { "parse": [] } })
            }
            Self::GoogleChat => json!({ "text": code_block(&lines) }),
        }
    }
}

fn lines(problem: &Problem, is_cleared: bool) -> Vec<String> {
    if is_cleared {
        return vec![format!("[CLEARED] Sluice: {}", problem.summary)];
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
    lines
}

fn printable(line: &str) -> String {
    let escape = |char: char| match needs_escape(char) {
        true => char.escape_default().to_string(),
        false => char.to_string(),
    };
    line.chars().map(escape).collect()
}

fn slack_text(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    // Other services read `@all` and Markdown's `[text](url)`. A zero-width space breaks both.
    text.replace('@', "@\u{200b}").replace("](", "]\u{200b}(")
}

/// Google Chat has no escapes, neither for a backtick nor for `<users/all>` and `<url|text>`.
fn code_block(lines: &[String]) -> String {
    let inert = |line: &String| shortened(line.replace('`', "'").replace('<', "‹"), MAX_LINE_BYTES);
    format!("```\n{}\n```", lines.iter().map(inert).collect::<Vec<_>>().join("\n"))
}

/// Unlike a `TextBlock`, a `TextRun` is not read as Markdown.
fn adaptive_card(lines: Vec<String>) -> Value {
    let block = |(number, line)| {
        let weight = if number == 0 { "bolder" } else { "default" };
        let text = shortened(line, MAX_LINE_BYTES);
        let run = json!({ "type": "TextRun", "text": text, "weight": weight });
        json!({ "type": "RichTextBlock", "inlines": [run] })
    };
    let body: Vec<Value> = lines.into_iter().enumerate().map(block).collect();
    json!({
        "contentType": "application/vnd.microsoft.card.adaptive",
        "contentUrl": null,
        "content": {
            "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
            "type": "AdaptiveCard",
            "version": "1.2",
            "body": body,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_host_of_a_service_that_needs_another_format_selects_it() {
        for (url, format) in [
            ("prod-7.westeurope.logic.azure.com:443/workflows/1?sig=s", Format::Teams),
            ("a.b.environment.api.powerplatform.com/powerautomate/1", Format::Teams),
            ("Discord.com./api/webhooks/1/t?thread_id=2", Format::Discord),
            ("ptb.discordapp.com/api/webhooks/1/t", Format::Discord),
            ("chat.googleapis.com/v1/spaces/s/messages?key=k", Format::GoogleChat),
            ("discord.com/api/webhooks/1/t/slack?wait=true", Format::Slack),
            ("tenant.webhook.office.com/webhookb2/1", Format::Slack),
            ("hooks.slack.com/services/1", Format::Slack),
            ("not-discord.com/", Format::Slack),
            ("discord.com.example/chat.googleapis.com", Format::Slack),
        ] {
            assert_eq!(Format::for_url(&format!("https://{url}")), format, "{url}");
        }
    }
}
