//! `sluice import`: imports the data and the settings of another broker, and reports the result.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use sluice_ctl::printable;
use sluice_migration::Import;
use sluice_migration::live::adapt_to_bridge;
use sluice_security::CredentialValue;

use super::config_file::ConfigFile;
use super::report::Report;
use super::source::ImportSource;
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
    /// The other broker keeps running while the clients move, and Sluice has a bridge to it with
    /// this client ID (see docs/migration-live.md).
    #[arg(long, value_name = "CLIENT_ID", global = true)]
    via_bridge: Option<String>,
    #[command(subcommand)]
    source: ImportSource,
}

pub fn run(config_file: Option<PathBuf>, args: &ImportArgs) -> ExitCode {
    let Err(error) = import(config_file.unwrap_or(DEFAULT_CONFIG_FILE.into()), args) else {
        return ExitCode::SUCCESS;
    };
    let lines: Vec<String> = error.to_string().lines().map(printable).collect();
    // If standard error is closed, the exit code has to be enough.
    let _written = writeln!(io::stderr(), "sluice: {}", lines.join("\n"));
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
    if let Some(client_id) = &args.via_bridge {
        adapt_to_bridge(&mut import, client_id)?;
    }
    check_users(&import)?;
    file.merge(&import.settings);
    let config = file.validate();
    if let Ok(config) = &config {
        bridges::remove_invalid(&mut import, config);
    }
    let report = Report::new(&import, &file);
    if !import.lifted_denials.is_empty() {
        print(&report.preview())?;
        return Err(format!(
            "nothing was imported, because Sluice cannot apply these denials:\n  {}",
            import.lifted_denials.join("\n  ")
        )
        .into());
    }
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
