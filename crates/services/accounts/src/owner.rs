//! The tenant that an account or an API key belongs to.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sluice_security::ManageError;
use sluice_tenants::{Tenant, TenantState, Tenants};

/// A tenant can have this many accounts, and this many API keys.
pub(super) const PER_TENANT: usize = 100;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Owner {
    name: String,
    /// A row that another node writes during the tenant's deletion can outlast it, and must not
    /// work for a later tenant of the same name.
    created_ms: u64,
}

impl Owner {
    pub(super) fn new(tenant: &Tenant) -> Result<Self, ManageError> {
        if tenant.state() == TenantState::Deleting {
            return Err(ManageError::Conflict("the tenant is being deleted".into()));
        }
        Ok(Self { name: tenant.name().to_string(), created_ms: tenant.created_ms() })
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn is(&self, tenant: &Tenant) -> bool {
        self.name == tenant.name().as_str() && self.created_ms == tenant.created_ms()
    }

    pub(super) fn active(&self, tenants: &Tenants) -> Option<Arc<Tenant>> {
        tenants.get(&self.name).filter(|tenant| self.is(tenant) && tenant.is_active())
    }
}

/// How the audit log names an account or a key, for example `acme/alice`.
pub fn full_name(tenant: Option<&str>, name: &str) -> String {
    tenant.map_or_else(|| name.to_owned(), |tenant| format!("{tenant}/{name}"))
}
