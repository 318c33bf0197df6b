//! The commands and their arguments.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::access::AccessArgs;
use super::client::{ConnectionArgs, DEFAULT_USERNAME, GLOBAL};
use super::delayed::DelayedCommand;
use super::explain::ExplainArgs;
use super::folder::FolderCommand;
use super::history::HistoryCommand;
use super::messages::MessagesArgs;
use super::paging::LimitArgs;
use super::periods::{parse_period, parse_since};
use super::providers::ProvidersCommand;
use super::rules::RulesCommand;
use super::schemas::SchemasCommand;
use super::tenants::TenantsCommand;
use super::trace::TraceArgs;

#[derive(Debug, Args)]
pub struct CtlArgs {
    /// Print JSON, for scripts.
    #[arg(long, global = true, help_heading = GLOBAL)]
    pub json: bool,
    #[command(flatten)]
    pub(crate) connection: ConnectionArgs,
    #[command(subcommand)]
    pub(crate) command: CtlCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CtlCommand {
    /// Log in, and store the address and the token for later commands.
    Login(LoginArgs),
    /// Delete a stored login, and revoke its tokens.
    Logout,
    /// Show the current problems, and the health and the load of all nodes.
    Status,
    /// List and silence problems, and show their history.
    Problems {
        #[command(subcommand)]
        command: Option<ProblemsCommand>,
    },
    /// List the nodes, and take them out of service for maintenance.
    #[command(subcommand)]
    Nodes(NodesCommand),
    /// Inspect and manage clients and their sessions.
    #[command(subcommand)]
    Clients(ClientsCommand),
    /// Show each packet that one client sends and receives.
    Trace(TraceArgs),
    /// Inspect subscriptions and find the subscribers of a topic.
    #[command(subcommand)]
    Topics(TopicsCommand),
    /// Search and export past messages, and browse the topic tree.
    Messages(MessagesArgs),
    /// Show where a past message went, or which messages a client has missed and why.
    Explain(ExplainArgs),
    /// Show or change which past messages are kept.
    History {
        #[command(subcommand)]
        command: Option<HistoryCommand>,
    },
    /// Show and delete retained messages.
    #[command(subcommand)]
    Retained(RetainedCommand),
    /// List or cancel delayed messages.
    #[command(subcommand)]
    Delayed(DelayedCommand),
    /// Upload .proto files, and bind their types to topics.
    #[command(subcommand)]
    Schemas(SchemasCommand),
    /// Publish a message.
    Publish(PublishArgs),
    /// Show messages as they arrive, up to 50 per second.
    Subscribe(SubscribeArgs),
    /// Show which messages were dropped, and why.
    Drops(DropsArgs),
    /// Manage the credentials of MQTT clients.
    Credentials {
        /// Manage the credentials of this tenant.
        #[arg(long, global = true, value_parser = clap::builder::NonEmptyStringValueParser::new())]
        tenant: Option<String>,
        #[command(subcommand)]
        command: CredentialsCommand,
    },
    /// Block clients by their ID, user name or address.
    #[command(subcommand)]
    Blocks(BlocksCommand),
    /// Show, configure or select the authentication providers.
    #[command(subcommand)]
    Providers(ProvidersCommand),
    /// Manage the accounts of administrators and viewers.
    #[command(subcommand)]
    Accounts(AccountsCommand),
    /// Manage the API keys of scripts.
    #[command(subcommand)]
    ApiKeys(ApiKeysCommand),
    /// Manage tenants: customers with their own topics, client IDs and quotas.
    #[command(subcommand)]
    Tenants(Box<TenantsCommand>),
    /// Show the certificates of the listeners, and when they expire.
    Certificates,
    /// Manage integrations, which send messages to other systems.
    #[command(subcommand)]
    Integrations(IntegrationsCommand),
    /// Manage message rules: rewrites, sender properties, streams and subscriptions at connect.
    #[command(subcommand)]
    Rules(RulesCommand),
    #[command(flatten)]
    Folder(FolderCommand),
    /// Show whether a client may use a topic, and which rule applies.
    Access(AccessArgs),
    /// Show the settings of the broker and where their values come from.
    Settings(SettingsArgs),
    /// Make the node that receives the request read its configuration, credentials file and
    /// certificates again.
    Reload,
    /// Show or change the log level of the node that receives the request.
    LogLevel {
        /// In the format of `RUST_LOG`, for example `info,sluice_session=debug`. It applies
        /// until the node restarts.
        level: Option<String>,
    },
    /// Show who has changed something, logged in, published, traced a client, or read past payloads.
    AuditLog {
        /// Only entries of this type.
        #[arg(long, value_parser = ["change", "login", "publish", "read"])]
        r#type: Option<String>,
        #[command(flatten)]
        limit: LimitArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct LoginArgs {
    /// Log in with a browser, by single sign-on (OpenID Connect).
    #[arg(long, conflicts_with = "username")]
    pub(crate) sso: bool,
    /// User name of an administrator or a viewer.
    #[arg(long, short, default_value = DEFAULT_USERNAME)]
    pub(crate) username: String,
    /// If omitted, the password is prompted for or read from standard input.
    #[arg(long, env = "SLUICE_PASSWORD", hide_env_values = true)]
    pub(crate) password: Option<String>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ProblemsCommand {
    /// List the current problems, including silenced ones. This is the default.
    List,
    /// Show when problems began and cleared.
    History(LimitArgs),
    /// Stop the notifications and alerts about a problem.
    Silence {
        /// The ID of a problem, or its kind (the part before the colon) for all of that kind.
        id: String,
        /// For how long, for example 30m, 2h or 7d.
        #[arg(long = "for", default_value = "1d", value_parser = parse_period)]
        duration: Duration,
        /// Until the silence is removed.
        #[arg(long, conflicts_with = "duration")]
        forever: bool,
        /// A note for other operators.
        #[arg(long)]
        reason: Option<String>,
    },
    /// Remove a silence.
    Unsilence { id: String },
    /// List the silences.
    Silences,
    /// Send a test message to the webhook for problems.
    TestWebhook,
}

#[derive(Debug, Subcommand)]
pub(crate) enum NodesCommand {
    /// List all nodes.
    List,
    /// Move the clients of a node to the other nodes. The node accepts no new clients until it is
    /// resumed or restarted.
    Drain {
        node: String,
        /// Drain the node even if no other node accepts clients.
        #[arg(long)]
        force: bool,
        /// Do not wait until all clients have left.
        #[arg(long)]
        no_wait: bool,
    },
    /// Let a drained node accept clients again.
    Resume { node: String },
}

#[derive(Debug, Subcommand)]
pub(crate) enum ClientsCommand {
    /// List clients.
    List(ClientListArgs),
    /// List the publishers that are slowed down because routing is busy, the heaviest first.
    Slowed,
    /// Show a client with its subscriptions and its latest events.
    Show { client_id: String },
    /// Show when clients connected, subscribed, disconnected or were refused, and why.
    Events {
        /// If omitted, the events of all clients are shown.
        client_id: Option<String>,
        #[command(flatten)]
        limit: LimitArgs,
    },
    /// Show the messages that wait for a client, the oldest first.
    Queue {
        client_id: String,
        /// Continue after this sequence number.
        #[arg(long, default_value_t = 0)]
        after: u64,
        #[command(flatten)]
        limit: LimitArgs,
    },
    /// Delete the messages that wait for a client. This disconnects it, and keeps its session.
    EmptyQueue { client_id: String },
    /// Add a subscription to the session of a client, connected or not.
    Subscribe {
        client_id: String,
        filter: String,
        /// The maximum QoS of the subscription.
        #[arg(long, short, default_value_t = 1, value_parser = clap::value_parser!(u8).range(..=2))]
        qos: u8,
    },
    /// Delete a subscription of a client.
    Unsubscribe { client_id: String, filter: String },
    /// Disconnect a client. It can connect again.
    Disconnect { client_id: String },
    /// Delete a session and its queued messages.
    Remove { client_id: String },
}

#[derive(Debug, Args)]
pub(crate) struct ClientListArgs {
    /// Only clients whose ID, user name, IP address or node contains this text.
    pub(crate) search: Option<String>,
    /// Only connected clients.
    #[arg(long, conflicts_with = "offline")]
    pub(crate) connected: bool,
    /// Only clients that are not connected.
    #[arg(long)]
    pub(crate) offline: bool,
    /// Show the clients with the most waiting messages first.
    #[arg(long, conflicts_with = "all")]
    pub(crate) by_backlog: bool,
    /// Only the clients of this tenant.
    #[arg(long)]
    pub(crate) tenant: Option<String>,
    #[command(flatten)]
    pub(crate) list: ListArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// Maximum number of entries.
    #[arg(long, short = 'n', default_value_t = 50)]
    pub(crate) limit: u32,
    /// List all entries. With --json, print one entry per line.
    #[arg(long, conflicts_with = "limit")]
    pub(crate) all: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum BlocksCommand {
    /// List blocks.
    List(LimitArgs),
    /// Disconnect clients, and refuse them from now on.
    Add {
        #[command(flatten)]
        block: BlockArgs,
        /// Explanation for other administrators.
        #[arg(long)]
        reason: Option<String>,
    },
    /// Remove a block, so that the clients can connect again.
    Delete(BlockArgs),
}

#[derive(Debug, Args)]
pub(crate) struct BlockArgs {
    /// A client ID, user name or IP address, as selected by --by.
    pub(crate) value: String,
    /// Client attribute to match the value against.
    #[arg(long, default_value = "client-id", value_parser = ["client-id", "username", "ip-address"])]
    pub(crate) by: String,
}

#[derive(Debug, Subcommand)]
pub(crate) enum AccountsCommand {
    /// List accounts.
    List(LimitArgs),
    /// Create an account. Asks for its password, or reads it from standard input.
    Create(NewAccountArgs),
    /// Like create, but replace the password and the role if the account exists.
    Save(NewAccountArgs),
    /// Change the role of an account, and keep its password.
    SetRole(AccountArgs),
    /// Delete an account and its API keys.
    Delete { username: String },
}

#[derive(Debug, Args)]
pub(crate) struct NewAccountArgs {
    #[command(flatten)]
    pub(crate) account: AccountArgs,
    /// Confine the account to this tenant. An existing account keeps its tenant.
    #[arg(long)]
    pub(crate) tenant: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct AccountArgs {
    pub(crate) username: String,
    /// Role of the account. A viewer has read-only access.
    #[arg(long, value_parser = ["administrator", "viewer"])]
    pub(crate) role: String,
    /// Let a viewer read the payloads of past messages.
    #[arg(long)]
    pub(crate) read_history: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ApiKeysCommand {
    /// List API keys.
    List(LimitArgs),
    /// Create a key, and print it. It cannot be shown again.
    Create {
        /// Identifies the key in lists and in the audit log.
        name: String,
        /// Role of the key. A viewer has read-only access.
        #[arg(long, default_value = "viewer", value_parser = ["administrator", "viewer"])]
        role: String,
        /// Let a viewer read the payloads of past messages.
        #[arg(long)]
        read_history: bool,
        /// How long the key is valid, for example 12h or 365d.
        #[arg(long, value_name = "PERIOD", default_value = "90d", value_parser = parse_period)]
        expires_in: Duration,
        /// Keep the key valid until it is deleted.
        #[arg(long, conflicts_with = "expires_in")]
        no_expiry: bool,
        /// Confine the key to this tenant.
        #[arg(long)]
        tenant: Option<String>,
        /// The account that the key belongs to, instead of yours. Required with single sign-on.
        #[arg(long)]
        account: Option<String>,
    },
    /// Give a key to another account, so that it outlives its present one.
    Transfer {
        name: String,
        /// The account that gets the key.
        #[arg(long)]
        account: String,
        /// The tenant of the key.
        #[arg(long)]
        tenant: Option<String>,
    },
    /// Delete a key, and the keys that were created with it. They stop working on all nodes.
    Delete {
        name: String,
        /// The tenant of the key.
        #[arg(long)]
        tenant: Option<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum TopicsCommand {
    /// List subscriptions.
    Subscriptions(LimitArgs),
    /// List shared subscriptions with their backlog.
    Shared(LimitArgs),
    /// List the subscriptions that match a topic.
    Match {
        topic: String,
        #[command(flatten)]
        limit: LimitArgs,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum RetainedCommand {
    /// List retained messages.
    List {
        /// MQTT topic filter. If omitted, all topics are listed, including those that begin with $.
        filter: Option<String>,
        #[command(flatten)]
        list: ListArgs,
    },
    /// Print the payload of a retained message.
    Get { topic: String },
    /// Delete a retained message.
    Delete { topic: String },
}

#[derive(Debug, Args)]
pub(crate) struct PublishArgs {
    pub(crate) topic: String,
    /// If omitted, the payload is read from standard input.
    pub(crate) payload: Option<String>,
    /// Quality of Service: 0, 1 or 2.
    #[arg(long, short, default_value_t = 1, value_parser = clap::value_parser!(u8).range(0..=2))]
    pub(crate) qos: u8,
    /// Store the message as the retained message of the topic.
    #[arg(long, short)]
    pub(crate) retain: bool,
}

#[derive(Debug, Args)]
pub(crate) struct SubscribeArgs {
    /// MQTT topic filter.
    #[arg(default_value = "#")]
    pub(crate) filter: String,
    /// Print Protobuf and Sparkplug B payloads as JSON.
    #[arg(long)]
    pub(crate) decode: bool,
    /// Only messages that this client publishes.
    #[arg(long)]
    pub(crate) client: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct DropsArgs {
    /// Only client IDs that contain this text.
    #[arg(long)]
    pub(crate) client: Option<String>,
    /// Only topics that contain this text.
    #[arg(long)]
    pub(crate) topic: Option<String>,
    /// Only this reason, for example "Queue limit exceeded".
    #[arg(long)]
    pub(crate) reason: Option<String>,
    #[command(flatten)]
    pub(crate) limit: LimitArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CredentialsCommand {
    /// List credentials.
    List(ListArgs),
    /// Create a credential with a user name, a client ID, or both.
    Create(CreateCredentialArgs),
    /// Create or update credentials from a CSV file.
    Import(ImportCredentialsArgs),
    /// Delete a credential. Its clients are disconnected.
    Delete { name: String },
    /// List or clear the records that keep the clients of deleted credentials out.
    #[command(subcommand)]
    Deleted(DeletedCommand),
}

#[derive(Debug, Subcommand)]
pub(crate) enum DeletedCommand {
    /// List the records.
    List(ListArgs),
    /// Clear records. Their clients then get the access of any client without a credential.
    #[command(group = clap::ArgGroup::new("records").required(true))]
    Clear {
        /// The name that the credential had.
        #[arg(group = "records")]
        name: Option<String>,
        /// The ID of a record.
        #[arg(long, group = "records", allow_hyphen_values = true)]
        id: Option<String>,
        /// All records, or with --tenant, all of that tenant.
        #[arg(long, group = "records")]
        all: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct ImportCredentialsArgs {
    /// CSV file whose first line names the columns: name, username, client_id, password,
    /// password_hash, client_type, realm, tenant, pub_auth_rule_patterns, sub_auth_rule_patterns.
    pub(crate) file: PathBuf,
    /// Deny all topics to a credential without rules. By default, it allows all.
    #[arg(long)]
    pub(crate) strict: bool,
    /// Accept a file without passwords. Its new clients can connect with any password, or none.
    #[arg(long, conflicts_with = "strict")]
    pub(crate) no_password: bool,
    /// Check the file for errors, but import nothing.
    #[arg(long)]
    pub(crate) check: bool,
    /// Start at this line, to continue an interrupted import. Line 1 names the columns.
    #[arg(long, value_name = "NUMBER", default_value_t = 2)]
    pub(crate) from_line: usize,
}

#[derive(Debug, Args)]
pub(crate) struct CreateCredentialArgs {
    /// Name that identifies the credential to administrators. Clients do not send it.
    pub(crate) name: String,
    /// User name that the client must send.
    #[arg(long, required_unless_present = "client_id")]
    pub(crate) username: Option<String>,
    /// Client ID that the client must use.
    #[arg(long)]
    pub(crate) client_id: Option<String>,
    /// Make the credential valid only on the listeners with this realm.
    #[arg(long)]
    pub(crate) realm: Option<String>,
    /// If omitted, the password is prompted for or read from standard input.
    #[arg(long, env = "SLUICE_CLIENT_PASSWORD", hide_env_values = true)]
    pub(crate) password: Option<String>,
    /// Let the client connect with any password, or none.
    #[arg(long, conflicts_with = "password")]
    pub(crate) no_password: bool,
    /// Deny all topics even without --publish or --subscribe, unless a topic service allows them.
    #[arg(long)]
    pub(crate) strict: bool,
    /// Let the client publish to the topics that match this MQTT filter. Can be repeated. With this
    /// option or --subscribe, everything that they do not allow is denied.
    #[arg(long = "publish", value_name = "FILTER")]
    pub(crate) publish: Vec<String>,
    /// Let the client subscribe to the topics that match this MQTT filter. Can be repeated.
    #[arg(long = "subscribe", value_name = "FILTER")]
    pub(crate) subscribe: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum IntegrationsCommand {
    /// List integrations.
    List(LimitArgs),
    /// Show an integration with its settings.
    Show { name: String },
    /// Create an integration.
    Create(CreateIntegrationArgs),
    /// Change an integration. Settings that you do not name keep their values, including passwords.
    Edit(EditIntegrationArgs),
    /// Connect to the target, and show what would be sent for an example message.
    Test {
        name: String,
        /// Also send the example message.
        #[arg(long)]
        send: bool,
        /// The topic of the example message [default: a topic that matches the first filter]
        #[arg(long)]
        topic: Option<String>,
        /// The payload of the example message [default: {"temperature":21.5}]
        #[arg(long, allow_negative_numbers = true)]
        payload: Option<String>,
    },
    /// Stop sending. Messages are queued until the integration is resumed.
    Pause { name: String },
    /// Resume sending, starting with the queued messages.
    Resume { name: String },
    /// Restart an integration. If it is waiting to retry a request, it retries immediately.
    Restart { name: String },
    /// Resend recent messages.
    Rewind {
        name: String,
        /// How far to go back, for example 90s, 30m, 12h or 7d, or a point in time such as
        /// 2026-12-20T08:00:00+01:00.
        #[arg(value_name = "SINCE", value_parser = parse_since)]
        since_ms: u64,
    },
    /// List or show the messages that the target has rejected, send them again, or delete them.
    DeadLetters(DeadLettersArgs),
    /// Delete an integration and its queued messages.
    Delete { name: String },
}

#[derive(Debug, Args)]
pub(crate) struct CreateIntegrationArgs {
    pub(crate) name: String,
    /// MQTT topic filter that selects the messages to send. Can be repeated.
    #[arg(long = "topic", value_name = "FILTER", required_unless_present_any = ["file", "events"])]
    pub(crate) topics: Vec<String>,
    /// Client events to send: connected, disconnected, subscribed, unsubscribed,
    /// authentication-failed, authorization-failed, connection-failed.
    #[arg(long = "event", value_name = "EVENTS", value_delimiter = ',')]
    pub(crate) events: Vec<String>,
    /// Publish the messages in Sluice again, on a topic such as 'plant-1/${topic}'.
    #[arg(long, value_name = "TOPIC", conflicts_with_all = ["target_url", "type"])]
    pub(crate) republish: Option<String>,
    /// URL of the HTTP service to which the messages are sent.
    #[arg(long, required_unless_present_any = ["file", "republish"])]
    pub(crate) target_url: Option<String>,
    /// Type of the target. Types other than HTTP need --file.
    #[arg(long, default_value = "HTTP")]
    pub(crate) r#type: String,
    /// JSON file with the integration's `configuration` object (see docs/integration-targets.md).
    /// If --topic is given, it replaces the `topicFilters` in the file.
    #[arg(long)]
    pub(crate) file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) save: SaveIntegrationArgs,
}

#[derive(Debug, Args)]
pub(crate) struct EditIntegrationArgs {
    pub(crate) name: String,
    /// New name of the integration.
    #[arg(long, value_name = "NAME")]
    pub(crate) rename: Option<String>,
    /// MQTT topic filter that replaces the current ones. Can be repeated.
    #[arg(long = "topic", value_name = "FILTER")]
    pub(crate) topics: Vec<String>,
    /// URL of the HTTP service to which the messages are sent.
    #[arg(long)]
    pub(crate) target_url: Option<String>,
    /// Client events that replace the current ones, such as connected,disconnected.
    #[arg(long = "event", value_name = "EVENTS", value_delimiter = ',')]
    pub(crate) events: Vec<String>,
    /// Publish the messages in Sluice again, on this topic, instead of sending them elsewhere.
    #[arg(long, value_name = "TOPIC", conflicts_with_all = ["target_url", "type"])]
    pub(crate) republish: Option<String>,
    /// New type of the target. Changing the type discards the current `clientConfiguration`.
    #[arg(long)]
    pub(crate) r#type: Option<String>,
    /// JSON file with the settings to change in the `configuration` object. Nested objects are
    /// merged, and `null` removes a setting.
    #[arg(long)]
    pub(crate) file: Option<PathBuf>,
    /// Save a new condition although it excludes waiting messages. Without this, the command fails,
    /// and says how many they are.
    #[arg(long)]
    pub(crate) discard: bool,
    #[command(flatten)]
    pub(crate) save: SaveIntegrationArgs,
}

#[derive(Debug, Args)]
pub(crate) struct SaveIntegrationArgs {
    /// Save the integration even if the target cannot be reached.
    #[arg(long)]
    pub(crate) no_check: bool,
    /// Do not save. Connect to the target, and show what would be sent for an example message.
    #[arg(long, conflicts_with = "no_check")]
    pub(crate) dry_run: bool,
}

#[derive(Debug, Args)]
pub(crate) struct DeadLettersArgs {
    pub(crate) name: String,
    /// Number of a single message, as shown in the list. Without it, all messages are selected.
    pub(crate) number: Option<u64>,
    /// Send the selected messages again.
    #[arg(long, conflicts_with = "delete")]
    pub(crate) send: bool,
    /// Delete the selected messages.
    #[arg(long)]
    pub(crate) delete: bool,
}

#[derive(Debug, Args)]
pub(crate) struct SettingsArgs {
    /// Only keys and environment variables that contain this text.
    pub(crate) search: Option<String>,
    /// Only settings that differ from their defaults.
    #[arg(long)]
    pub(crate) changed: bool,
}
