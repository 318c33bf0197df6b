//! One tenant.

use parking_lot::RwLock;
use sluice_mqtt::mount::{Mount, TenantName};

use crate::quotas::Quotas;
use crate::row::{TenantRow, TenantState};
use crate::usage::Usage;

/// A node keeps one instance for the tenant's whole life, so its holders see every change. Once the
/// tenant is deleted, it stays [`TenantState::Deleting`], even if the name is used again.
#[derive(Debug)]
pub struct Tenant {
    name: TenantName,
    mount: Mount,
    row: RwLock<TenantRow>,
    usage: Usage,
}

impl Tenant {
    pub(crate) fn new(name: TenantName, row: TenantRow) -> Self {
        Self { mount: Mount::tenant(&name), name, row: RwLock::new(row), usage: Usage::default() }
    }

    pub fn name(&self) -> &TenantName {
        &self.name
    }

    pub fn mount(&self) -> &Mount {
        &self.mount
    }

    /// Tells this tenant from an earlier one of the same name.
    pub fn created_ms(&self) -> u64 {
        self.row.read().created_ms
    }

    pub fn state(&self) -> TenantState {
        self.row.read().state
    }

    pub fn is_active(&self) -> bool {
        self.state() == TenantState::Active
    }

    pub fn quotas(&self) -> Quotas {
        self.row.read().quotas
    }

    pub fn usage(&self) -> &Usage {
        &self.usage
    }

    pub(crate) fn row(&self) -> TenantRow {
        *self.row.read()
    }

    /// Returns whether the state has changed.
    pub(crate) fn update(&self, row: TenantRow) -> bool {
        std::mem::replace(&mut *self.row.write(), row).state != row.state
    }
}
