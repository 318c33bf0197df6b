//! The stored credentials, and the grants of the clients that have logged in.

pub(crate) mod certificate;
pub(crate) mod changed_clients;
pub(crate) mod changes;
pub(crate) mod credential;
pub(crate) mod database_login;
pub(crate) mod deletions;
pub(crate) mod identity;
mod left_out;
pub(crate) mod self_service;
pub(crate) mod service_client;
pub(crate) mod store;
