//! Describes the types of other crates in the OpenAPI document.
#![allow(dead_code, reason = "only the schemas of these types are used")]

use utoipa::ToSchema;

/// An administrator has full access. A viewer can only read.
#[derive(ToSchema)]
#[schema(rename_all = "UPPERCASE")]
pub(super) enum RoleName {
    Administrator,
    Viewer,
}

#[derive(ToSchema)]
#[schema(rename_all = "UPPERCASE")]
pub(super) enum ClientTypeName {
    Device,
    Application,
}

#[derive(ToSchema)]
#[schema(rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) enum BlockTypeName {
    ClientId,
    Username,
    IpAddress,
    Regex,
}

#[derive(ToSchema)]
#[schema(rename_all = "UPPERCASE")]
pub(super) enum TenantStateName {
    Active,
    Suspended,
    Deleting,
}

/// How much of each quota a tenant uses.
#[derive(ToSchema)]
#[schema(rename_all = "camelCase")]
pub(super) struct TenantCurrentUsage {
    connections: u64,
    sessions: u64,
    subscriptions: u64,
    messages_per_second: u64,
    bytes_per_second: u64,
    retained_messages: u64,
    delayed_messages: u64,
    stored_bytes: u64,
}

/// The limits of a tenant. A missing or null field sets no limit.
#[derive(ToSchema)]
#[schema(rename_all = "camelCase")]
pub(super) struct TenantQuotas {
    connections: Option<u64>,
    /// Connected or not.
    sessions: Option<u64>,
    subscriptions: Option<u64>,
    #[schema(minimum = 1)]
    messages_per_second: Option<u64>,
    #[schema(minimum = 1)]
    bytes_per_second: Option<u64>,
    retained_messages: Option<u64>,
    delayed_messages: Option<u64>,
    /// The messages in the queue of one DEVICE client.
    #[schema(minimum = 1)]
    queue_length: Option<u64>,
    /// Connects, and filters in SUBSCRIBE and UNSUBSCRIBE, on each node.
    #[schema(minimum = 1)]
    requests_per_second: Option<u64>,
    /// The messages in all queues. Above this size, messages for the largest queues are refused.
    #[schema(minimum = 1)]
    stored_bytes: Option<u64>,
}

#[derive(ToSchema)]
pub(super) enum MatchTargetName {
    #[schema(rename = "BY_CLIENT_ID")]
    ClientId,
    #[schema(rename = "BY_USERNAME")]
    Username,
    #[schema(rename = "BY_IP_ADDRESS")]
    IpAddress,
}
