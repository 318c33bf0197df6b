//! The brokers that `sluice import` can read, each with its arguments.

use std::io::{self, Write as _};
use std::path::PathBuf;

use clap::{Args, Subcommand};
use sluice_ctl::RestClient;
use sluice_migration::live::{RestApi, read_emqx_sessions};
use sluice_migration::{Import, ImportError, emqx, mosquitto, tbmq};
use sluice_telemetry::clock;

const REQUESTS_PER_PROGRESS_LINE: usize = 5000;

#[derive(Debug, Subcommand)]
pub(super) enum ImportSource {
    /// Import users, topic rules, banned clients, retained messages and message rules from an
    /// export of EMQX 5 or later (`emqx ctl data export`), and sessions from its REST API. Stop
    /// Sluice first.
    Emqx(EmqxArgs),
    /// Import settings, users, topic rules, bridges, sessions, and retained and queued messages
    /// from the files of Mosquitto 1.6 or later. Stop Sluice first, and without --via-bridge also
    /// Mosquitto.
    Mosquitto {
        /// Mosquitto's configuration file.
        #[arg(value_name = "FILE", default_value = "/etc/mosquitto/mosquitto.conf")]
        file: PathBuf,
    },
    /// Import credentials, topic rules, blocked clients, retained messages and sessions from the
    /// REST API of a running TBMQ. Stop Sluice first.
    Tbmq(TbmqArgs),
}

#[derive(Debug, Args)]
pub(super) struct EmqxArgs {
    /// The archive, for example emqx-export-2026-01-31-12-00-00.000.tar.gz.
    #[arg(value_name = "FILE", required_unless_present = "url")]
    file: Option<PathBuf>,
    /// Let everybody connect if the archive has neither authenticators nor users. First check that
    /// EMQX has no authenticator in emqx.conf or the environment, which it does not export.
    #[arg(long, requires = "file")]
    allow_anonymous: bool,
    /// Allow the topics without a rule if the archive lacks authorization settings. First check
    /// that acl.conf, emqx.conf and the environment deny none.
    #[arg(long, requires = "file")]
    allow_all_topics: bool,
    /// Address of EMQX's dashboard, for example http://localhost:18083. Imports the persistent
    /// sessions with their subscriptions.
    #[arg(long, requires = "api_key")]
    url: Option<String>,
    /// An API key of EMQX. The command prompts for its secret key, or reads that from standard
    /// input.
    #[arg(long, value_name = "KEY", requires = "url")]
    api_key: Option<String>,
    /// PEM file with the CA certificates to trust.
    #[arg(long, value_name = "FILE", requires = "url")]
    ca: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(super) struct TbmqArgs {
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

impl ImportSource {
    pub(super) fn read(&self) -> Result<Import, ImportError> {
        let now_s = clock::wall_ms() / 1000;
        match self {
            ImportSource::Emqx(args) => args.read(now_s),
            ImportSource::Mosquitto { file } => mosquitto::read(file, now_s),
            ImportSource::Tbmq(TbmqArgs { url, username, ca, credentials }) => {
                let client = RestClient::log_in(url, ca.as_deref(), username);
                tbmq::read(&mut RemoteApi::new(client)?, credentials.as_deref(), now_s)
            }
        }
    }
}

impl EmqxArgs {
    fn read(&self, now_s: u64) -> Result<Import, ImportError> {
        let Self { allow_anonymous, allow_all_topics, .. } = *self;
        let unexported = emqx::Unexported { allow_anonymous, allow_all_topics };
        let exported = self.file.as_ref().map(|file| emqx::read(file, now_s, unexported));
        let mut import = exported.transpose()?.unwrap_or_default();
        if let (Some(url), Some(key)) = (&self.url, &self.api_key) {
            let client = RestClient::with_api_key(url, self.ca.as_deref(), key);
            read_emqx_sessions(&mut RemoteApi::new(client)?, now_s, &mut import)?;
        } else {
            import.stops.push(
                "sessions and queued messages: EMQX does not export them, so clients receive \
                 nothing until they subscribe again; add --url to import the sessions \
                 (docs/migration-live.md)"
                    .into(),
            );
        }
        Ok(import)
    }
}

struct RemoteApi {
    client: RestClient,
    requests: usize,
}

impl RemoteApi {
    fn new(login: Result<RestClient, String>) -> Result<Self, ImportError> {
        Ok(Self { client: login.map_err(ImportError::Api)?, requests: 0 })
    }
}

impl RestApi for RemoteApi {
    fn get(&mut self, path: &str) -> Result<Option<serde_json::Value>, String> {
        self.requests += 1;
        if self.requests.is_multiple_of(REQUESTS_PER_PROGRESS_LINE) {
            // The import does not depend on its output.
            writeln!(io::stderr(), "reading the REST API: {} requests", self.requests).ok();
        }
        self.client.get(path)
    }
}
