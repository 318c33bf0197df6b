//! The commands for authentication providers.

use std::path::PathBuf;

use clap::Subcommand;
use serde_json::json;

use super::access::{DatabaseTestArgs, test_database};
use super::client::{Client, escape};
use super::error::CtlError;
use super::json_file::read_json;
use super::output::{Output, TableColumn, field};

const ALL: &str = "/api/mqtt/auth/providers";
const ONE: &str = "/api/mqtt/auth/provider";

#[derive(Debug, Subcommand)]
pub(crate) enum ProvidersCommand {
    /// List the providers in the order in which they are tried.
    List,
    /// Enable these providers in this order. Clients authenticated by any other provider are
    /// disconnected.
    Select {
        /// MQTT_BASIC, X_509, JWT, HTTP, DATABASE or SCRAM.
        #[arg(required = true)]
        providers: Vec<String>,
    },
    /// Revert to the providers enabled in the configuration.
    Reset,
    /// Print a provider as JSON, without its secrets. You can edit the output and save it.
    Show {
        /// JWT, HTTP or DATABASE.
        provider: String,
    },
    /// Configure the JWT, HTTP or DATABASE provider on all nodes, in place of its settings.
    Save {
        /// JSON with type, enabled and configuration.
        file: PathBuf,
    },
    /// Check that the service of an HTTP provider responds, and save nothing.
    Check {
        /// The same file as for `save`.
        file: PathBuf,
    },
    /// Test the login database, and show the rows that decide about a client and a topic.
    Test(DatabaseTestArgs),
    /// Delete a saved configuration, so that the provider's settings apply again.
    Delete {
        /// JWT, HTTP or DATABASE.
        provider: String,
    },
}

/// Says nothing if the account may not list the providers.
pub(crate) fn note_disabled_passwords(
    client: &mut Client,
    has_tenant: bool,
    output: &Output,
) -> Result<(), CtlError> {
    let Ok(page) = client.get(ALL, &[]) else { return Ok(()) };
    let mut providers = page["data"].as_array().into_iter().flatten();
    if has_tenant && providers.clone().all(|it| it["enabled"] != true) {
        return output.note(
            "this credential works, but no provider is enabled, so any anonymous client that may \
             connect sees all tenants; enable MQTT_BASIC with `sluice ctl providers select`",
        );
    }
    if providers.any(|it| it["type"] == "MQTT_BASIC" && it["enabled"] == true) {
        return Ok(());
    }
    output.note(
        "password logins are switched off, so this credential has no effect; add MQTT_BASIC to \
         the enabled providers with `sluice ctl providers select`",
    )
}

pub(crate) fn providers(
    client: &mut Client,
    command: ProvidersCommand,
    output: &Output,
) -> Result<(), CtlError> {
    let path_of = |provider: &str| format!("{ONE}/{}", escape(&provider.to_uppercase()));
    match command {
        ProvidersCommand::List => {}
        ProvidersCommand::Select { providers } => {
            client.put(ALL, &json!({ "enabled": providers }))?;
        }
        ProvidersCommand::Reset => client.delete(ALL, &[])?,
        ProvidersCommand::Show { provider } => {
            let found = client.get(&path_of(&provider), &[])?;
            return Output::new(true).value(&found, |_| Ok(()));
        }
        ProvidersCommand::Save { file } => {
            client.post(ONE, &read_json(&file)?)?;
        }
        ProvidersCommand::Check { file } => {
            client.post(&format!("{ONE}/http/check"), &read_json(&file)?)?;
            return output.notice("the service responds");
        }
        ProvidersCommand::Test(args) => return test_database(client, &args, output),
        ProvidersCommand::Delete { provider } => client.delete(&path_of(&provider), &[])?,
    }
    let columns: [TableColumn<'_>; 2] =
        [("PROVIDER", &field("type")), ("ENABLED", &field("enabled"))];
    output.table(&client.get(ALL, &[])?, &columns)
}
