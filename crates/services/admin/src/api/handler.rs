//! Gives all handlers one type, so that axum's routing code is compiled once, and not for each route.

use std::sync::Arc;

use axum::extract::Request;
use axum::handler::Handler;
use axum::response::Response;
use sluice_storage::BoxFuture;

use super::state::Api;

#[derive(Clone, Copy)]
pub(super) struct AnyHandler(pub(super) fn(Request, Arc<Api>) -> BoxFuture<'static, Response>);

impl Handler<(), Arc<Api>> for AnyHandler {
    type Future = BoxFuture<'static, Response>;

    fn call(self, request: Request, api: Arc<Api>) -> Self::Future {
        self.0(request, api)
    }
}

/// Like [`utoipa_axum::routes`], which finds the description of a handler by its name.
macro_rules! routes {
    ($($handler:ident),+) => {{
        $(let $handler = $crate::api::handler::AnyHandler(|request, api| {
            axum::handler::Handler::call($handler, request, api)
        });)+
        utoipa_axum::routes!($($handler),+)
    }};
}
pub(super) use routes;
