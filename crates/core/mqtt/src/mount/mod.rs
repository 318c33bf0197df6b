//! Translates between a client's *own* names, and the *global* ones that Sluice stores and routes.
//!
//! | own | global, for the tenant `acme` | global, for the prefix `site/` |
//! |---|---|---|
//! | `plant/7` | `acme/plant/7` | `site/plant/7` |
//! | `$aws/x` | `$tenant/acme/$aws/x` | `site/$aws/x` |
//! | `$share/g/#` | `$share/$tenant:acme:g/acme/#` | `$share/g/site/#` |
//! | `$s/0/plant/+` | `$s/0/acme/plant/+` | `$s/0/site/plant/+` |
//! | the client ID `c` | `$tenant/acme/c` | `c` |
//!
//! These forms are stored, so they must never change.

mod names;
mod properties;
mod tenant_name;
#[cfg(test)]
mod tests;

pub use names::{InvalidPrefix, Mount, tenant_of_client, tenant_of_group, tenant_of_topic};
pub use properties::{SENDER_ID, SENDER_USERNAME};
pub use tenant_name::{InvalidTenantName, TenantName};
