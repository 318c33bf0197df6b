//! Describes the enumerations of other crates in the OpenAPI document.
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
pub(super) enum MatchTargetName {
    #[schema(rename = "BY_CLIENT_ID")]
    ClientId,
    #[schema(rename = "BY_USERNAME")]
    Username,
    #[schema(rename = "BY_IP_ADDRESS")]
    IpAddress,
}
