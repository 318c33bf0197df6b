//! The command line program. Exit codes: 0 for success, 1 for an error while running, 2 for invalid
//! arguments or an invalid configuration, 3 for a repair that has found lost data. `ctl`, `bench`,
//! `verify` and `plan` define their own.

use std::fmt::Display;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::LazyLock;

use clap::{Args, CommandFactory, Parser, Subcommand};
use clap_complete::Shell;
use sluice::broker;
use sluice::config::{self, Config, LoadedConfig};
use sluice::plan::{self, PlanArgs};
use sluice::repair::{self, RepairArgs};
use sluice::transfer::backup::{self, BackupArgs};
use sluice::transfer::import::{self, ImportArgs};
use sluice::transfer::restore::{self, RestoreArgs};
use sluice_ctl::CtlArgs;
use sluice_loadgen::{BenchArgs, VerifyArgs};

const EXIT_FAILURE: u8 = 1;
const EXIT_INVALID_CONFIG: u8 = 2;
const EXIT_DATA_LOST: u8 = 3;

/// See `build.rs`.
const COMMIT: &str = match option_env!("SLUICE_COMMIT") {
    Some(commit) if !commit.is_empty() => commit,
    _ => "unknown",
};
static VERSION: LazyLock<String> =
    LazyLock::new(|| format!("{} ({COMMIT})", env!("CARGO_PKG_VERSION")));

/// A clustered MQTT broker that stores messages durably before it acknowledges them.
#[derive(Parser)]
#[command(name = "sluice", version = VERSION.as_str())]
struct Cli {
    #[command(flatten)]
    config: ConfigArgs,
    #[command(subcommand)]
    command: Option<Command>,
}

/// These arguments can precede or follow the commands that read the configuration. They are not
/// global, because the other commands would then list them in their help, but ignore them.
#[derive(Args, Default)]
struct ConfigArgs {
    /// YAML file with the settings to change (see docs/configuration.md).
    #[arg(long = "config", value_name = "FILE")]
    file: Option<PathBuf>,
}

#[derive(Subcommand)]
enum Command {
    /// Run the broker (default).
    Serve(ConfigArgs),
    /// Check the configuration, and show the settings that differ from the defaults.
    CheckConfig {
        /// Also check the settings and permissions of a cluster's Kafka and Redis, without changing
        /// anything. The exit code is 1 if they need attention.
        #[arg(long)]
        connect: bool,
        #[command(flatten)]
        config: ConfigArgs,
    },
    /// Show the health of the broker on this machine. The exit code is 0 if it is up, 2 if its
    /// address cannot be read from the configuration, and otherwise 1.
    Health(ConfigArgs),
    /// Monitor and control a local or remote broker through its REST API.
    Ctl(Box<CtlArgs>),
    /// Put load on any MQTT broker, measure its performance, and check that no message is lost.
    Bench(Box<BenchArgs>),
    /// Check whether any MQTT broker loses messages while you restart or kill its nodes. The exit
    /// code is 1 if it violates the chosen QoS, and 2 if it could not be judged.
    Verify(Box<VerifyArgs>),
    /// Import users, topic rules, sessions and messages from another broker.
    Import(ImportArgs),
    /// Show or sign a plan: an optional license file that limits throughput and sessions, for
    /// operators who run Sluice for customers.
    Plan(PlanArgs),
    /// Make a backup of a running broker, or check an existing one.
    Backup(BackupArgs),
    /// Restore a backup into a stopped broker or cluster.
    Restore {
        #[command(flatten)]
        args: RestoreArgs,
        #[command(flatten)]
        config: ConfigArgs,
    },
    /// Raise the numbers of partitions of a stopped cluster to the configured ones.
    #[cfg(feature = "cluster")]
    AddPartitions(ConfigArgs),
    /// Save what is readable in the data of a stopped broker or cluster, and report what was lost.
    /// The exit code is 3 if data is lost.
    Repair {
        #[command(flatten)]
        args: RepairArgs,
        #[command(flatten)]
        config: ConfigArgs,
    },
    /// Print a shell completion script.
    Completion { shell: Shell },
    /// Write the manual pages into a folder.
    Manual { folder: PathBuf },
}

fn main() -> ExitCode {
    // If librdkafka started OpenSSL, it would free its state at exit, while threads still use it.
    #[cfg(feature = "kafka-tls")]
    openssl_sys::init();
    sluice_telemetry::set_commit(COMMIT);
    sluice_telemetry::running_time::track();
    let Cli { config, command } = Cli::parse();
    // A `--config` after the command takes precedence over one before it.
    let file = |args: ConfigArgs| args.file.or(config.file);
    match command.unwrap_or(Command::Serve(ConfigArgs::default())) {
        Command::Serve(args) => {
            let file = file(args);
            with_config(file.clone(), |loaded| serve(loaded, file))
        }
        Command::CheckConfig { connect, config } => {
            with_config(file(config), |loaded| check_config(&loaded, connect))
        }
        Command::Health(args) => health(file(args)),
        Command::Ctl(args) => sluice_ctl::run(*args),
        Command::Bench(args) => sluice_loadgen::run(*args),
        Command::Verify(args) => sluice_loadgen::verify(&args),
        Command::Import(args) => import::run(file(ConfigArgs { file: args.config.clone() }), &args),
        Command::Plan(args) => plan::run(args),
        Command::Backup(args) => backup::create_or_verify(&args),
        Command::Restore { args, config } => {
            with_config(file(config), |loaded| restore::run(&args, loaded.config))
        }
        #[cfg(feature = "cluster")]
        Command::AddPartitions(args) => with_config(file(args), add_partitions),
        Command::Repair { args, config } => with_config(file(config), |loaded| {
            match repair::run(&args, &loaded.config, &mut io::stdout()) {
                Ok(false) => ExitCode::SUCCESS,
                Ok(true) => ExitCode::from(EXIT_DATA_LOST),
                Err(error) => fail(EXIT_FAILURE, &error),
            }
        }),
        Command::Completion { shell } => completion(shell),
        Command::Manual { folder } => match clap_mangen::generate_to(Cli::command(), folder) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => fail(EXIT_FAILURE, &error),
        },
    }
}

fn with_config(file: Option<PathBuf>, run: impl FnOnce(LoadedConfig) -> ExitCode) -> ExitCode {
    match config::load_for_process(file.as_deref()) {
        Ok(loaded) => run(loaded),
        Err(errors) => fail(EXIT_INVALID_CONFIG, &errors),
    }
}

fn fail(code: u8, error: &dyn Display) -> ExitCode {
    // If standard error is closed, the exit code has to be enough.
    let _written = writeln!(io::stderr(), "sluice: {error}");
    ExitCode::from(code)
}

fn print(text: &str) -> ExitCode {
    match io::stdout().write_all(text.as_bytes()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(EXIT_FAILURE, &error),
    }
}

fn completion(shell: Shell) -> ExitCode {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "sluice", &mut script);
    print(&String::from_utf8_lossy(&script))
}

fn init_logging(config: &Config) -> Result<(), sluice_telemetry::LoggingError> {
    sluice_telemetry::init_logging(config.telemetry.log_format)?;
    sluice_telemetry::set_configured_log_filter(&config.telemetry.log_level)
}

fn check_config(loaded: &LoadedConfig, connect: bool) -> ExitCode {
    // This checks `RUST_LOG`.
    if let Err(error) = init_logging(&loaded.config) {
        return fail(EXIT_INVALID_CONFIG, &error);
    }
    let mut warnings = match broker::check(&loaded.config) {
        Ok(warnings) => warnings,
        Err(errors) => return fail(EXIT_INVALID_CONFIG, &errors),
    };
    if connect {
        match broker::check_services(&loaded.config) {
            Ok(found) => warnings.extend(found),
            Err(problems) => return fail(EXIT_FAILURE, &problems),
        }
    }
    let mut text = String::from("OK\n");
    for warning in loaded.warnings.iter().chain(&warnings) {
        text.push_str(&format!("warning: {warning}\n"));
    }
    for changed in loaded.changed() {
        text.push_str(&format!("{} = {} ({})\n", changed.key, changed.value, changed.origin));
    }
    print(&text)
}

#[cfg(feature = "cluster")]
fn add_partitions(loaded: LoadedConfig) -> ExitCode {
    match sluice::transfer::partitions::add(loaded.config) {
        Ok(layout) => print(&format!(
            "the cluster has {} publish partitions and {} queue partitions\n",
            layout.publish, layout.queue
        )),
        Err(error) => fail(EXIT_FAILURE, &error),
    }
}

fn health(file: Option<PathBuf>) -> ExitCode {
    let (address, uses_tls) = match config::http_endpoint(file.as_deref()) {
        Ok(endpoint) => endpoint,
        Err(errors) => return fail(EXIT_INVALID_CONFIG, &errors),
    };
    match sluice_admin::probe(address, uses_tls) {
        Ok(report) => print(&format!("{report}\n")),
        Err(error) => fail(EXIT_FAILURE, &error),
    }
}

fn serve(loaded: LoadedConfig, file: Option<PathBuf>) -> ExitCode {
    if let Some(bytes) = loaded.config.service.memory_bytes {
        sluice_allocator::fit_memory(bytes);
    }
    if let Err(error) = init_logging(&loaded.config) {
        return fail(EXIT_INVALID_CONFIG, &error);
    }
    for warning in &loaded.warnings {
        tracing::warn!("configuration: {warning}");
    }
    if let Err(error) = sluice_allocator::start_purging() {
        tracing::warn!(%error, "cannot start the thread that returns free memory to the system");
    }
    match broker::run(loaded.config, file, backup::source) {
        Ok(()) => {
            tracing::info!("shutdown complete");
            ExitCode::SUCCESS
        }
        Err(error) => {
            tracing::error!(%error, "stopped after a fatal error");
            ExitCode::from(EXIT_FAILURE)
        }
    }
}
