//! The REST API under `/api`.
//!
//! `state` holds the parts of the broker that the handlers use, `access` checks a request's role,
//! `filters` narrows lists, `page` divides them, and `tbmq` serves scripts that were written for
//! TBMQ. The other modules contain the handlers of one resource each, and `router` combines them.
//! `scope` confines a tenant's administrators to their part, and `allowance` limits their load.
//! `grant_body` reads the requests that grant access.
//! The doc comments of handlers and of their bodies are part of the OpenAPI document.

mod access;
mod access_check;
mod affected_clients;
mod allowance;
mod api_keys;
mod audit_log;
mod auth;
mod authentication_providers;
mod backup;
mod blocked_clients;
mod browsing;
mod certificates;
mod client_details;
mod client_queue;
mod client_subscriptions;
mod client_trace;
mod clients;
mod credential_body;
mod credential_columns;
mod credential_import;
mod credentials;
mod database_test;
mod decoding;
mod delayed_messages;
mod deleted_credentials;
mod dropped_messages;
mod dry_run;
mod explain;
mod filters;
mod grant_body;
mod handler;
mod history;
mod history_setting;
mod integrations;
mod license;
mod log_level;
mod message_rules;
mod message_search;
mod message_series;
mod messages;
mod nodes;
mod oidc;
mod openapi;
mod overview;
mod page;
mod partitions;
mod payload_schemas;
mod problem_webhook;
mod problems;
mod provider_configuration;
mod retained;
mod retained_pages;
mod rewrite_changes;
mod router;
mod schemas;
mod scope;
mod settings;
mod shares;
mod slow_subscribers;
mod slowed_publishers;
mod state;
mod storage;
mod subscriptions;
mod tbmq;
mod tenant_usage;
mod tenants;
mod topic_tree;
mod topics;

pub(crate) use access::token;
pub(crate) use router::router;
pub use state::{
    Api, BackupSource, MeasuredStorage, PlanInfo, ReloadReport, ReloadRequest, WriteBackup,
};
