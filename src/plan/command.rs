//! `sluice plan inspect` and `sluice plan sign`.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use sluice_telemetry::clock::wall_ms;

use super::{Plan, PlanError, PrivateKey, PublicKey, built_in_key, read_file, sign};

const EXIT_FAILURE: u8 = 1;
const EXIT_INVALID_PLAN: u8 = 2;
const DAY_S: u64 = 24 * 3600;

#[derive(Debug, Args)]
pub struct PlanArgs {
    #[command(subcommand)]
    command: PlanCommand,
}

#[derive(Debug, Subcommand)]
enum PlanCommand {
    /// Show a plan, and check whether this build of Sluice accepts it.
    Inspect {
        file: PathBuf,
        /// PEM file with the public key to use instead of the built-in one.
        #[arg(long, value_name = "FILE")]
        key: Option<PathBuf>,
    },
    /// Sign a plan. Writes the plan to standard output, and the public key to standard error.
    Sign {
        /// PEM file with the Ed25519 private key (`openssl genpkey -algorithm ed25519`).
        #[arg(long, value_name = "FILE")]
        key: PathBuf,
        /// Name of the plan, for example that of a customer.
        #[arg(long)]
        name: String,
        /// Maximum number of PUBLISH packets per second, incoming and outgoing, in the cluster.
        #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
        throughput: u32,
        /// Maximum number of sessions in the cluster; 0 means no limit.
        #[arg(long, default_value_t = 0)]
        sessions: u32,
        /// Number of days until the plan expires.
        #[arg(long, value_name = "DAYS", value_parser = clap::value_parser!(u32).range(1..36500))]
        days: u32,
    },
}

/// Returns exit code 2 if the plan is invalid, has expired, or cannot be signed.
pub fn run(args: PlanArgs) -> ExitCode {
    let now_s = wall_ms() / 1000;
    let output = match args.command {
        PlanCommand::Inspect { file, key } => inspect(&file, key.as_deref(), now_s),
        PlanCommand::Sign { key, name, throughput, sessions, days } => {
            let expires_at_s = now_s + u64::from(days) * DAY_S;
            let sessions = Some(sessions).filter(|sessions| *sessions > 0);
            sign_plan(&key, &Plan { name, throughput, sessions, expires_at_s })
        }
    };
    // A failed write to standard error is ignored, because the exit code still reports the result.
    match output {
        Ok(CommandOutput { stdout, stderr }) => {
            let _written = writeln!(io::stderr(), "{stderr}");
            match writeln!(io::stdout(), "{stdout}") {
                Ok(()) => ExitCode::SUCCESS,
                Err(_) => ExitCode::from(EXIT_FAILURE),
            }
        }
        Err(error) => {
            let _written = writeln!(io::stderr(), "sluice: {error}");
            ExitCode::from(EXIT_INVALID_PLAN)
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct CommandOutput {
    pub(super) stdout: String,
    pub(super) stderr: String,
}

pub(super) fn inspect(
    file: &Path,
    key: Option<&Path>,
    now_s: u64,
) -> Result<CommandOutput, PlanError> {
    let key = match key {
        Some(path) => PublicKey::parse(&read_file(path)?)?,
        None => built_in_key()?,
    };
    let plan = Plan::verify(file, &key)?;
    plan.check_expiry(now_s)?;
    let sessions = plan.sessions.map_or("no limit".into(), |sessions| sessions.to_string());
    let days = (plan.expires_at_s - now_s) / DAY_S;
    let stdout = format!(
        "name: {}\nthroughput: {} messages per second\nsessions: {sessions}\nexpires: {} (in \
         {days} days)",
        plan.name, plan.throughput, plan.expires_at_s
    );
    Ok(CommandOutput { stdout, stderr: "the signature is valid".into() })
}

pub(super) fn sign_plan(key: &Path, plan: &Plan) -> Result<CommandOutput, PlanError> {
    let key = PrivateKey::parse(&read_file(key)?)?;
    let token = sign(plan, &key)?;
    let public = key.public().text();
    let stderr = format!("to accept this plan, build with SLUICE_PLAN_PUBLIC_KEY={public}");
    Ok(CommandOutput { stdout: token, stderr })
}
