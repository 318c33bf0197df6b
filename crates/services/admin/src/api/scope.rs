//! The part of the broker that a request may see and change.

use std::ops::Deref;
use std::sync::Arc;

use axum::http::StatusCode;
use sluice_history::View;
use sluice_tenants::Tenant;
use tokio::sync::OwnedMutexGuard;

use super::allowance::Admission;
use super::state::{Api, blocking};
use crate::http::error::ApiError;

/// One tenant, or the whole broker for the operator. Requests and responses have the names of its
/// [`View`]. Only a handler that takes a scope serves the administrators of tenants.
#[derive(Clone)]
pub(super) struct Scope {
    view: View,
    tenant: Option<(Arc<Tenant>, Arc<Admission>)>,
}

impl Deref for Scope {
    type Target = View;

    fn deref(&self) -> &View {
        &self.view
    }
}

impl Scope {
    pub(super) fn new(tenant: Option<&Arc<Tenant>>, is_stream: bool) -> Result<Self, ApiError> {
        let Some(tenant) = tenant else { return Ok(Self { view: View::default(), tenant: None }) };
        let admission = Arc::new(Admission::new(tenant.name(), is_stream)?);
        let view = View::new(tenant.mount().clone(), tenant.created_ms());
        Ok(Self { view, tenant: Some((Arc::clone(tenant), admission)) })
    }

    pub(super) fn tenant(&self) -> Option<&Arc<Tenant>> {
        self.tenant.as_ref().map(|(tenant, _)| tenant)
    }

    /// Whether the caller may see something that belongs to this tenant, or to none.
    pub(super) fn includes(&self, tenant: Option<&str>) -> bool {
        self.is_whole() || self.mount().tenant_name() == tenant
    }

    /// Resolves the field `tenant` of a request. Its default is the caller's tenant.
    pub(super) fn select(
        &self,
        api: &Api,
        named: Option<&str>,
    ) -> Result<Option<Arc<Tenant>>, ApiError> {
        let Some(name) = self.select_name(named)?.filter(|_| self.is_whole()) else {
            return Ok(self.tenant().cloned());
        };
        existing_tenant(api, name).map(Some)
    }

    /// Like [`Self::select`], but the tenant need not exist.
    pub(super) fn select_name<'a>(
        &'a self,
        named: Option<&'a str>,
    ) -> Result<Option<&'a str>, ApiError> {
        let name = named.filter(|name| !name.is_empty()).or(self.mount().tenant_name());
        let other = || ApiError::new(StatusCode::FORBIDDEN, "tenant must be your own, or omitted");
        self.includes(name).then_some(name).ok_or_else(other)
    }

    /// Hold the result while reading the history.
    pub(super) async fn scan_turn(&self) -> Option<OwnedMutexGuard<()>> {
        Some(self.tenant.as_ref()?.1.scan_turn().await)
    }

    async fn list_turn(&self) -> Option<OwnedMutexGuard<()>> {
        Some(self.tenant.as_ref()?.1.list_turn().await)
    }

    /// Like [`blocking`], but runs one job of each tenant at a time.
    pub(super) async fn blocking<T: Send + 'static>(
        &self,
        api: Arc<Api>,
        work: impl FnOnce(&Api, &Self) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let (scope, turn) = (self.clone(), self.list_turn().await);
        let job = move |api: &Api| {
            // The job continues if its request is cancelled.
            let _turn = turn;
            work(api, &scope)
        };
        blocking(api, job).await
    }
}

pub(super) fn existing_tenant(api: &Api, name: &str) -> Result<Arc<Tenant>, ApiError> {
    let unknown = || ApiError::invalid(format!("there is no tenant {name:?}"));
    api.security.tenants().get(name).ok_or_else(unknown)
}
