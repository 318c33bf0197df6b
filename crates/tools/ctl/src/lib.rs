//! `sluice ctl`: inspects and manages a local or remote broker. Every command uses the same REST
//! API as the web console.
//!
//! `sluice ctl login` stores the address of the broker and a token in a file, from which the other
//! commands read them.

mod access;
mod api_keys;
mod arguments;
mod client;
mod client_subscriptions;
mod clients;
mod commands;
mod context;
mod credentials;
mod delayed;
mod error;
mod explain;
mod folder;
mod history;
mod https;
mod import;
mod import_check;
mod integrations;
mod json_file;
mod login;
mod messages;
mod output;
mod paging;
mod password;
mod periods;
pub mod private_file;
mod problems;
mod providers;
mod reload;
mod rest_client;
mod rewrite_changes;
mod rules;
mod schemas;
mod security;
mod tenants;
mod trace;

use std::io::{Read, Write};
use std::process::ExitCode;

pub use arguments::CtlArgs;
pub use client::ConnectionArgs;
pub use error::CtlError;
pub use output::printable;
pub use rest_client::RestClient;

use client::Client;
use context::Contexts;
use output::Output;

/// Runs one command. Exit codes: 0 for success, 1 for an error, 3 if something does not exist, 4 if
/// the user is not logged in or lacks permission, 5 if `diff` finds a difference. Clap has already
/// exited with 2 if the arguments are invalid.
pub fn run(args: CtlArgs) -> ExitCode {
    let output = Output::new(args.json);
    let error = match execute(args, &output) {
        Ok(()) | Err(CtlError::OutputClosed) => return ExitCode::SUCCESS,
        Err(error) => error,
    };
    // Escape control characters, because an error can contain untrusted text, for example from an
    // integration's target.
    let lines: Vec<_> = error.to_string().lines().map(printable).collect();
    // Ignore a write error: the exit code still reports the failure.
    let _written = writeln!(std::io::stderr(), "sluice ctl: {}", lines.join("\n"));
    ExitCode::from(error.exit_code())
}

fn execute(args: CtlArgs, output: &Output) -> Result<(), CtlError> {
    let contexts = Contexts::load()?;
    let client = Client::new(&args.connection, contexts)?;
    commands::run(args.command, client, output)
}

/// Sends a GET request for `path` and returns a reader for the response body.
pub fn download(connection: &ConnectionArgs, path: &str) -> Result<impl Read, CtlError> {
    let mut client = Client::new(connection, Contexts::load()?)?;
    Ok(client.stream(path, &[])?.into_body().into_reader())
}

/// Formats milliseconds since 1970 as a local time.
pub fn local_time(ms: u64) -> String {
    let json = false;
    Output::new(json).time(&ms.into())
}
