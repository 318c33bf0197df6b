//! The tenants of a broker (docs/tenants.md): which ones exist, what they may use, and what they
//! have used. `sluice_mqtt::mount` translates their names.
//!
//! | module | contents |
//! |---|---|
//! | `quotas` | the limits of a tenant |
//! | `usage` | what a tenant uses |
//! | `row` | the stored form of a tenant, and conflicts between nodes |
//! | `tenant` | [`Tenant`] |
//! | `registry` | [`Tenants`] |

mod quotas;
mod registry;
mod row;
mod tenant;
mod usage;

pub use quotas::{Quota, Quotas};
pub use registry::{TenantError, Tenants};
pub use row::{TenantState, is_outdated, is_tenant_row};
pub use tenant::Tenant;
pub use usage::{DAY_MS, DailyUsage, Demand, KEPT_DAYS, Requests, Totals, Usage};
