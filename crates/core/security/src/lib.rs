//! Authenticates clients, and decides which topics a client may use.
//!
//! At CONNECT and AUTH, a session passes in what is known about the client and its connection. It
//! receives a [`Grant`] (the client's identity and permissions), or an error with the reason code.
//! The session checks the grant for each published message and each subscription. Credentials and
//! *blocks* (bans on clients) are stored in tables, which the admin API changes through this crate.
//!
//! Passwords, tokens and keys never appear in log lines or metrics, and stored secrets are never
//! sent in a response, except as part of a backup. Slow password hashes never run on a network thread
//! (a Tokio worker that serves connections). The session, not this crate, exchanges packets with
//! the client.
//!
//! The grant also has the client's tenant. `tenants/` has the rule that decides it.
//!
//! Credential types and JSON formats follow those of TBMQ, another MQTT broker.
//!
//! # Parts
//!
//! [`Security`] connects the parts. Each folder uses only those below it in this table.
//!
//! | folder | part | job |
//! |---|---|---|
//! | `sender/` | [`Sender`] | judges a Will or a delayed message when it is due |
//! | `admission/` | [`Admission`] | issues the grant of a CONNECT, and lists the refused clients |
//! | `judge/` | [`Judge`] | decides a login, and again all that relies on one |
//! | `provisioning/` | [`CredentialEditor`], [`CredentialsFile`] | validates and stores credentials |
//! | `login_database/` | [`DatabaseTrials`] | looks clients up again, or for an administrator |
//! | `blocks/` | [`Blocks`] | bans clients |
//! | `tenants/` | [`Memberships`] | finds a client's tenant |
//! | `listeners/` | [`ListenerAccess`] | the settings of one listener |
//! | `topic_service/` | [`TopicService`] | asks an HTTP service about topics |
//! | `providers/` | [`ProviderSelection`], [`ProviderEditor`] | the ways to authenticate |
//! | `passwords/` | [`Passwords`] | hashes and verifies passwords |
//! | `credentials/` | [`CredentialStore`] | holds the credentials, and updates their grants |
//! | `rules/` | [`Permissions`] | compiles and evaluates topic rules |
//!
//! # Tasks
//!
//! | name | number | job |
//! |---|---|---|
//! | security | 1 | applies changes to credentials and blocked clients, and removes expired or excess entries |
//! | the provider's name | 1 per provider | does background work, such as refreshing the keys for JSON Web Tokens |
//! | login rechecks | 1 | applies changes in the login database to connected clients |
//! | login database | 1 | reports a problem while that database fails |
//! | hashing threads | one fewer than the processors, but at least 1 (`security.password-hashing.threads`) | check passwords and signatures |

mod access_explanation;
mod admission;
mod assembly;
mod blocks;
mod client_selector;
mod config;
mod credentials;
mod durable_put;
mod errors;
mod expiring_cache;
mod installation_key;
pub mod json_row;
mod judge;
mod listeners;
mod login_database;
#[cfg(test)]
mod management_tests;
mod passwords;
mod providers;
mod provisioning;
pub mod raw_value_key;
mod restriction;
mod rules;
mod sender;
mod template;
mod tenants;
mod topic_service;
mod writes;

pub use access_explanation::{AccessDecision, AccessExplainer, AccessQuery};
pub use admission::Admission;
pub use admission::scram::ScramExchange;
pub use admission::unauthorized::{UnauthorizedClient, UnauthorizedClients};
pub use assembly::{Security, SettingsReader};
pub use blocks::Blocks;
pub use blocks::list::{Block, BlockList, BlockType, MatchTarget};
pub use client_selector::{ClientMatcher, ClientSelector};
pub use config::{Config, FastLogin};
pub use credentials::certificate::ClientCertificate;
pub use credentials::changed_clients::ChangedClients;
pub use credentials::changes::{Changes, PendingChanges};
pub use credentials::credential::{
    Basic, Certificate, ClientType, Credential, CredentialKey, CredentialValue, Scram, ScramHash,
    Tenancy, random,
};
pub use credentials::deletions::{Deletion, Deletions};
pub use credentials::identity::{
    AuthError, ConnectAttempt, Grant, PeerIdentity, owner_of_certificate, owner_of_user,
};
pub use credentials::store::CredentialStore;
pub use durable_put::put_cache_rows;
pub use errors::{ManageError, SecurityError};
pub use installation_key::InstallationKey;
pub use judge::Judge;
pub use judge::evidence::Evidence;
pub use listeners::{Anonymous, ListenerAccess};
pub use login_database::trial::{
    DatabaseAnswer, DatabaseTrial, DatabaseTrials, TrialClient, Verdict,
};
pub use passwords::Passwords;
pub use passwords::hashing::{Busy, HashingConfig, HashingPool, Lane};
pub use passwords::imported_hashes::go_auth_hash;
pub use passwords::login_key::LoginKey;
pub use providers::database::check_database_configuration;
pub use providers::editor::ProviderEditor;
pub use providers::jwt::claims::find as find_claim;
pub use providers::jwt::header::decode_header;
pub use providers::jwt::key_set::{JwksKey, KeySet};
pub use providers::selection::{EnabledProviders, ProviderSelection, ProviderState};
pub use providers::stored::{Configurable, StoredProvider};
pub use providers::{ConfiguredProvider, provider_settings, read_providers};
pub use provisioning::file::check_credentials_file;
pub use provisioning::file_sync::CredentialsFile;
pub use provisioning::import::{
    CheckedCredential, CredentialChange, ImportReport, ImportedCredential, ImportedPassword,
};
pub use provisioning::open_access::OpenAccess;
pub use provisioning::{CredentialDraft, CredentialEditor, check_new_password};
pub use restriction::{Restriction, is_misspelling};
pub use rules::definition;
pub use rules::filter_expression::expressions_for;
pub use rules::permissions::{
    Action, AuthRules, MAX_RULES, Operation, Permissions, PlaceholderValues, Rule, as_filter,
};
pub use rules::question::Question;
pub use rules::requests::Requests;
pub use sender::{Sender, SenderCheck};
pub use sluice_tls::{Lineage, Standing};
pub use tenants::Memberships;
pub use topic_service::{Decisions, TopicService};
pub use writes::Writes;
