//! `sluice import`: imports the data of another broker, and shows what it has found.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use sluice_ctl::{CtlError, RestClient};
use sluice_migration::{Import, ImportError, emqx, mosquitto, tbmq};
use sluice_telemetry::clock;

use crate::broker;
use crate::config::{Config, Loaded};

const EXIT_FAILURE: u8 = 1;

#[derive(Debug, Args)]
pub struct ImportArgs {
    /// YAML file with Sluice's settings. It determines where the data is stored.
    #[arg(long, value_name = "FILE", global = true)]
    pub config: Option<PathBuf>,
    /// Only show what would be imported.
    #[arg(long, global = true)]
    dry_run: bool,
    /// Replace users, sessions and retained messages that already exist.
    #[arg(long, global = true)]
    overwrite: bool,
    #[command(subcommand)]
    source: Source,
}

#[derive(Debug, Subcommand)]
enum Source {
    /// Import users, topic rules, banned clients and retained messages from an export of EMQX 5 or
    /// later (`emqx ctl data export`). Stop Sluice first.
    Emqx {
        /// The archive, for example emqx-export-2026-01-31-12-00-00.000.tar.gz.
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Import users, topic rules, sessions, and retained and queued messages from the files of
    /// Mosquitto 1.6 or later. Stop Mosquitto and Sluice first.
    Mosquitto {
        /// Mosquitto's configuration file.
        #[arg(value_name = "FILE", default_value = "/etc/mosquitto/mosquitto.conf")]
        file: PathBuf,
    },
    /// Import credentials, topic rules, blocked clients and retained messages from the REST API of
    /// a running TBMQ. Stop Sluice first.
    Tbmq(TbmqArgs),
}

#[derive(Debug, Args)]
struct TbmqArgs {
    /// Address of TBMQ's web console, for example http://localhost:8083.
    #[arg(value_name = "URL")]
    url: String,
    /// User name of a TBMQ administrator. The command prompts for the password, or reads it from
    /// standard input.
    #[arg(long, default_value = "sysadmin@thingsboard.org")]
    username: String,
    /// PEM file with the CA certificates to trust.
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// File with TBMQ's credentials table, one JSON object per line. Needed for TBMQ 2.2 and later,
    /// whose REST API does not return password hashes.
    #[arg(long, value_name = "FILE")]
    credentials: Option<PathBuf>,
}

struct TbmqApi(RestClient);

impl tbmq::RestApi for TbmqApi {
    fn get(&mut self, path: &str) -> Result<Option<serde_json::Value>, String> {
        match self.0.get(path) {
            Ok(value) => Ok(Some(value)),
            Err(CtlError::NotFound(_)) => Ok(None),
            Err(CtlError::NotAllowed(error) | CtlError::Other(error)) => Err(error),
        }
    }
}

impl TbmqArgs {
    fn read(&self, now_s: u64) -> Result<Import, ImportError> {
        let client = RestClient::log_in(&self.url, self.ca.clone(), &self.username);
        let client = client.map_err(|error| ImportError::Api(error.to_string()))?;
        tbmq::read(&mut TbmqApi(client), self.credentials.as_deref(), now_s)
    }
}

impl Source {
    fn read(&self) -> Result<Import, ImportError> {
        let now_s = clock::wall_ms() / 1000;
        match self {
            Source::Emqx { file } => emqx::read(file, now_s),
            Source::Mosquitto { file } => mosquitto::read(file, now_s),
            Source::Tbmq(args) => args.read(now_s),
        }
    }
}

pub fn run(loaded: Loaded, args: ImportArgs) -> ExitCode {
    match import(loaded.config, &args) {
        Ok(report) => match io::stdout().write_all(report.as_bytes()) {
            Ok(()) => ExitCode::SUCCESS,
            Err(_) => ExitCode::from(EXIT_FAILURE),
        },
        Err(error) => {
            // If standard error is closed, the exit code has to be enough.
            let _written = writeln!(io::stderr(), "sluice: {error}");
            ExitCode::from(EXIT_FAILURE)
        }
    }
}

fn import(
    config: Config,
    args: &ImportArgs,
) -> Result<String, Box<dyn std::error::Error + Send + Sync>> {
    let import = args.source.read()?;
    let report = report(&import, args.dry_run);
    if args.dry_run {
        check_users(&import)?;
    } else {
        broker::import(config, import, args.overwrite)?;
    }
    Ok(report)
}

/// Fails if storing the users would fail because of their password hashes or their rules.
fn check_users(import: &Import) -> Result<(), String> {
    for user in &import.credentials {
        if let Some(problem) = user.invalid_reason() {
            return Err(format!(
                "user {}: {problem}",
                user.username.as_deref().unwrap_or_default()
            ));
        }
    }
    Ok(())
}

fn report(import: &Import, dry_run: bool) -> String {
    let subscriptions = import.sessions.iter().map(|session| session.subscriptions.len());
    let queued = import.sessions.iter().map(|session| session.queue.len());
    let counts = [
        (import.credentials.len() + import.other_credentials.len(), "users"),
        (import.blocks.len(), "blocked clients"),
        (import.sessions.len(), "persistent sessions"),
        (subscriptions.sum(), "subscriptions"),
        (queued.sum(), "queued messages"),
        (import.retained.len(), "retained messages"),
    ];
    let mut text = String::from(if dry_run { "Would import:\n" } else { "Imported:\n" });
    // Writing to a String cannot fail.
    for (count, what) in counts {
        let _written = writeln!(text, "  {what}: {count}");
    }
    text.push_str("\nSettings for Sluice's configuration file:\n\n");
    text.push_str(&yaml(import.settings.iter().cloned().collect()));
    if !import.notes.is_empty() {
        text.push_str("\nDifferent in Sluice, or not imported:\n");
    }
    for note in &import.notes {
        let _written = writeln!(text, "  * {note}");
    }
    text
}

/// Writes dotted keys as nested sections.
fn yaml(settings: BTreeMap<String, String>) -> String {
    let mut text = String::new();
    let mut sections: Vec<&str> = Vec::new();
    for (key, value) in &settings {
        let mut path: Vec<&str> = key.split('.').collect();
        let name = path.pop().unwrap_or_default();
        let shared = sections.iter().zip(&path).take_while(|(open, next)| open == next).count();
        for (depth, section) in path.iter().enumerate().skip(shared) {
            let _written = writeln!(text, "{}{section}:", "  ".repeat(depth));
        }
        let _written = writeln!(text, "{}{name}: {}", "  ".repeat(path.len()), quoted(value));
        sections = path;
    }
    text
}

/// A JSON string is also a YAML string.
fn quoted(value: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "./_-".contains(c);
    let needs_quotes = value.is_empty() || value.starts_with('-') || !value.chars().all(is_plain);
    if needs_quotes { serde_json::Value::from(value).to_string() } else { value.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_nested_and_quoted() {
        let settings = [
            ("listener.wss.enabled", "true"),
            ("listener.ws.bind_port", "80"),
            ("listener.ws.netty.x", "a: b"),
            ("a", "::"),
        ];
        let settings = settings.map(|(key, value)| (key.to_owned(), value.to_owned()));
        let expected = "a: \"::\"\nlistener:\n  ws:\n    bind_port: 80\n    netty:\n      \
                        x: \"a: b\"\n  wss:\n    enabled: true\n";
        assert_eq!(yaml(settings.into()), expected);
    }
}
