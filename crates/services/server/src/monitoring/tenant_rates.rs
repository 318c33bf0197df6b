//! Passes the rates of tenants between the nodes, which divide each rate quota accordingly.

use std::collections::BTreeMap;
use std::sync::Arc;

use sluice_tenants::{Demand, Tenant, Tenants};
use tokio::time::Instant;

/// By tenant. Those that publish nothing are left out.
pub(super) type Demands = BTreeMap<String, Demand>;

pub(super) struct TenantRates {
    tenants: Arc<Tenants>,
    measured_at: Instant,
}

impl TenantRates {
    pub(super) fn new(tenants: Arc<Tenants>) -> Self {
        Self { tenants, measured_at: Instant::now() }
    }

    /// This node's rates since the last call.
    pub(super) fn measure(&mut self) -> Demands {
        let period = std::mem::replace(&mut self.measured_at, Instant::now()).elapsed();
        let demand = |tenant: &Arc<Tenant>| {
            tenant.usage().report(period).map(|demand| (tenant.name().to_string(), demand))
        };
        self.tenants.list().iter().filter_map(demand).collect()
    }

    pub(super) fn set_other_nodes(&self, nodes: &[&Demands]) {
        for tenant in self.tenants.list() {
            let demands = nodes.iter().filter_map(|node| node.get(tenant.name().as_str()));
            tenant.usage().set_other_nodes(demands.copied().collect());
        }
    }
}
