//! Asks what a client may do: `access`, and `providers test` for the login database alone.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use super::client::Client;
use super::error::CtlError;
use super::json_file::read_json;
use super::output::{Output, text};
use super::password::read_password;

#[derive(Clone, Copy, Debug, ValueEnum)]
enum OperationArg {
    Publish,
    Subscribe,
}

impl OperationArg {
    fn name(self) -> &'static str {
        match self {
            Self::Publish => "PUBLISH",
            Self::Subscribe => "SUBSCRIBE",
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct AccessArgs {
    client_id: String,
    operation: OperationArg,
    topic: String,
    /// The tenant of the client. The client ID and the topic are then its own names.
    #[arg(long)]
    tenant: Option<String>,
    /// User name with which the client connects.
    #[arg(long)]
    username: Option<String>,
    /// IP address from which the client connects.
    #[arg(long)]
    address: Option<IpAddr>,
}

#[derive(Debug, Args)]
pub(crate) struct DatabaseTestArgs {
    /// Without it, only the connection and the queries are tested.
    client_id: Option<String>,
    #[arg(requires = "topic")]
    operation: Option<OperationArg>,
    topic: Option<String>,
    /// User name with which the client connects.
    #[arg(long, requires = "client_id")]
    username: Option<String>,
    /// Also check the client's password, which is prompted for or read from standard input.
    #[arg(long, requires = "client_id")]
    check_password: bool,
    /// IP address from which the client connects.
    #[arg(long, requires = "client_id")]
    address: Option<IpAddr>,
    /// Common name of the client's certificate.
    #[arg(long, requires = "client_id")]
    common_name: Option<String>,
    /// Use the configuration in this file, which is the same as for `save`.
    #[arg(long)]
    file: Option<PathBuf>,
}

pub(crate) fn access(
    client: &mut Client,
    args: &AccessArgs,
    output: &Output,
) -> Result<(), CtlError> {
    let body = json!({
        "tenant": args.tenant,
        "clientId": args.client_id,
        "username": args.username,
        "address": args.address,
        "operation": args.operation.name(),
        "topic": args.topic,
    });
    let response = client.post("/api/access-check", &body)?;
    output.value(&response, |output| print_decision(&response, output))
}

pub(crate) fn test_database(
    client: &mut Client,
    args: &DatabaseTestArgs,
    output: &Output,
) -> Result<(), CtlError> {
    let mut body = json!({});
    if let Some(file) = &args.file {
        body["configuration"] = read_json(file)?["configuration"].take();
        if body["configuration"].is_null() {
            return Err(CtlError::Other(format!("{}: configuration is missing", file.display())));
        }
    }
    if let Some(client_id) = &args.client_id {
        let password = args.check_password.then(|| read_password("Password")).transpose()?;
        body["client"] = json!({
            "clientId": client_id,
            "username": args.username,
            "password": password,
            "address": args.address,
            "commonName": args.common_name,
            "operation": args.operation.map(OperationArg::name),
            "topic": args.topic,
        });
    }
    let response = client.post("/api/mqtt/auth/provider/database/test", &body)?;
    let (result, explanation) = (text(&response["result"]), text(&response["explanation"]));
    if result == "UNAVAILABLE" {
        return Err(CtlError::Other(format!("the login database fails: {explanation}")));
    }
    output.value(&response, |output| {
        output.line(&format!("{}: {explanation}", result.to_lowercase()))?;
        print_row(&response["loginRow"], output)?;
        if response["access"].is_object() {
            print_decision(&response["access"], output)?;
        }
        let mut warnings = response["warnings"].as_array().into_iter().flatten();
        warnings.try_for_each(|warning| output.note(&text(warning)))
    })
}

fn print_decision(decision: &Value, output: &Output) -> Result<(), CtlError> {
    let result = if decision["allowed"] == true { "allowed" } else { "denied" };
    output.line(&format!("{result}: {}", text(&decision["explanation"])))?;
    print_row(&decision["row"], output)
}

fn print_row(row: &Value, output: &Output) -> Result<(), CtlError> {
    if row.is_null() { Ok(()) } else { output.line(&format!("  row: {row}")) }
}
