//! What scripts for TBMQ's REST API need in addition to Sluice's own.
//!
//! TBMQ's fields exist beside Sluice's. Where one request or field has two meanings, the request's
//! [`Dialect`](crate::config::Dialect) decides. `docs/reference.md` lists these cases.

mod credentials;
mod dialect;
mod drain;
mod integration_events;
mod requests;
mod system;
mod time_series;

use std::sync::Arc;

use utoipa_axum::router::OpenApiRouter;

use super::state::Api;

pub(super) use credentials::{read_credential, write_credential_value};
pub(super) use dialect::apply_dialect;
pub(super) use requests::{account, add_integration_defaults, authority, block};

/// The operations that exist only for TBMQ's scripts.
pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    drain::routes()
        .merge(integration_events::routes())
        .merge(system::routes())
        .merge(time_series::routes())
}
