//! `sluice import`: imports the data and the settings of another broker, and reports the result.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use sluice_ctl::{CtlError, RestClient};
use sluice_migration::{Import, ImportError, emqx, mosquitto, tbmq};
use sluice_security::CredentialValue;
use sluice_telemetry::clock;

use super::config_file::ConfigFile;
use super::report::Report;
use super::{bridges, next_steps, store};
use crate::config::{Config, ConfigErrors, EngineKind};
use crate::error::BoxError;

const EXIT_FAILURE: u8 = 1;
const EXIT_INVALID_CONFIG: u8 = 2;
/// The configuration file that is used if `--config` is not given, relative to the current folder.
const DEFAULT_CONFIG_FILE: &str = "sluice.yml";

#[derive(Debug, Args)]
pub struct ImportArgs {
    /// Sluice's configuration file, which determines where the data is stored. The import adds the
    /// settings of the other broker to it, and creates it if necessary. [default: sluice.yml]
    #[arg(long, value_name = "FILE", global = true)]
    pub config: Option<PathBuf>,
    /// Only show what would be imported, and write nothing.
    #[arg(long, global = true)]
    dry_run: bool,
    /// Replace users, sessions, rules and retained messages that already exist.
    #[arg(long, global = true)]
    overwrite: bool,
    #[command(subcommand)]
    source: ImportSource,
}

#[derive(Debug, Subcommand)]
enum ImportSource {
    /// Import users, topic rules, banned clients, retained messages and message rules from an
    /// export of EMQX 5 or later (`emqx ctl data export`). Stop Sluice first.
    Emqx {
        /// The archive, for example emqx-export-2026-01-31-12-00-00.000.tar.gz.
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Import settings, users, topic rules, bridges, sessions, and retained and queued messages
    /// from the files of Mosquitto 1.6 or later. Stop Mosquitto and Sluice first.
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
            Err(error) => Err(error.to_string()),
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

impl ImportSource {
    fn read(&self) -> Result<Import, ImportError> {
        let now_s = clock::wall_ms() / 1000;
        match self {
            ImportSource::Emqx { file } => emqx::read(file, now_s),
            ImportSource::Mosquitto { file } => mosquitto::read(file, now_s),
            ImportSource::Tbmq(args) => args.read(now_s),
        }
    }
}

pub fn run(config_file: Option<PathBuf>, args: &ImportArgs) -> ExitCode {
    let Err(error) = import(config_file.unwrap_or(DEFAULT_CONFIG_FILE.into()), args) else {
        return ExitCode::SUCCESS;
    };
    // If standard error is closed, the exit code has to be enough.
    let _written = writeln!(io::stderr(), "sluice: {error}");
    let is_config_error = error.is::<ConfigErrors>() || error.is::<InvalidSettings>();
    ExitCode::from(if is_config_error { EXIT_INVALID_CONFIG } else { EXIT_FAILURE })
}

/// The configuration would be invalid with the imported settings.
#[derive(Debug, thiserror::Error)]
#[error(
    "nothing was imported, because the combined settings contain {errors}\n\
     Correct this, and repeat the command. To replace an imported value, set its key in {}.{}",
    file.display(),
    port_advice(errors)
)]
struct InvalidSettings {
    file: PathBuf,
    errors: ConfigErrors,
}

/// The imported settings can give a listener the port that the web console uses.
fn port_advice(errors: &ConfigErrors) -> &'static str {
    if errors.0.iter().any(|error| error.contains("server.port")) {
        "\nTo keep the port for your clients, move the web console: add `server.port: 18083`."
    } else {
        ""
    }
}

fn import(config_file: PathBuf, args: &ImportArgs) -> Result<(), BoxError> {
    let mut file = ConfigFile::read(&config_file)?;
    let mut import = args.source.read()?;
    check_users(&import)?;
    file.merge(&import.settings);
    let config = file.validate();
    if let Ok(config) = &config {
        bridges::remove_invalid(&mut import, config);
    }
    let report = Report::new(&import, &file);
    if !file.access_conflicts.is_empty() {
        print(&report.preview())?;
        return Err(format!(
            "nothing was imported, because your settings would give clients more access than \
             before, or lock users out:\n  {}\nChange or remove them, and repeat the command.",
            file.access_conflicts.join("\n  ")
        )
        .into());
    }
    let config = match config {
        Ok(config) => config,
        Err(errors) => {
            // The notes in the report often explain the errors.
            print(&report.preview())?;
            return Err(InvalidSettings { file: file.path.clone(), errors }.into());
        }
    };
    if config.storage.engine == EngineKind::Embedded {
        check_data_folder(&config.storage.embedded.path, &file.path)?;
    }
    if args.dry_run {
        return print(&(report.preview() + &next_steps::before_start(&file, &config)));
    }
    let preexisting =
        file.write_and_then(&config, || store(config.clone(), import, args.overwrite))?;
    let steps = next_steps::before_start(&file, &config) + &next_steps::start(&file, &config);
    print(&(report.result(preexisting) + &steps))
}

/// Stores the data, and returns the names of the existing credentials that are not in the import.
/// Uses a separate thread, because `store::import` drops the root privileges of its thread. The
/// calling thread still needs them to restore the configuration file after an error.
fn store(config: Config, import: Import, overwrite: bool) -> Result<Vec<String>, BoxError> {
    let thread = std::thread::spawn(move || store::import(config, import, overwrite));
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Fails if the folder belongs to another program, such as Mosquitto, whose folder is often named
/// `data` too. The import would mix that program's files with Sluice's, and change their owner.
fn check_data_folder(folder: &Path, config_file: &Path) -> Result<(), BoxError> {
    let folder = std::path::absolute(folder)?;
    let belongs_to_sluice = ["FORMAT", "LOCK"].iter().any(|name| folder.join(name).exists());
    let mut entries = std::fs::read_dir(&folder).into_iter().flatten().flatten();
    let is_harmless = |path: PathBuf| {
        path == config_file || path.ends_with("lost+found") || path.ends_with(".gitkeep")
    };
    if belongs_to_sluice || entries.all(|entry| is_harmless(entry.path())) {
        return Ok(());
    }
    Err(format!(
        "nothing was imported, because {} contains files that are not Sluice's; set \
         storage.embedded.path in {} to a new folder",
        folder.display(),
        config_file.display()
    )
    .into())
}

fn print(text: &str) -> Result<(), BoxError> {
    Ok(io::stdout().write_all(text.as_bytes())?)
}

/// Validates the password hashes and the rules of the users before anything is stored.
fn check_users(import: &Import) -> Result<(), String> {
    for user in &import.credentials {
        if let Some(problem) = user.invalid_reason() {
            let name = [&user.name, &user.username, &user.client_id].into_iter().flatten().next();
            return Err(format!("user {}: {problem}", name.map_or("", String::as_str)));
        }
    }
    for user in &import.other_credentials {
        if let CredentialValue::Certificate(certificate) = &user.value
            && let Some(problem) = certificate.invalid_reason()
        {
            return Err(format!("user {}: {problem}", user.name));
        }
    }
    Ok(())
}
