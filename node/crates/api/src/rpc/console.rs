//! Serves the console on a member's client URLs. Its calls take the gateway's path, with the caller's own rights.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::routing::any;
use hyper::Response;
use tonic::Status;

use super::context::ApiContext;
use super::gateway;
use crate::http::{OverTls, console};

pub(super) fn routes(api: &Arc<ApiContext>) -> Router {
    let paths = ["/console", "/console/", "/console/{*path}"];
    paths.into_iter().fold(Router::new(), |routes, path| routes.route(path, any(handle))).with_state(Arc::clone(api))
}

async fn handle(State(api): State<Arc<ApiContext>>, request: Request) -> Response<Body> {
    let access = &api.options.access;
    if !access.has_console() {
        return console::disabled();
    }
    // With TLS, the browser's certificate check prevents DNS rebinding.
    let is_secure = request.extensions().get::<OverTls>().is_some();
    let call = |name: String, request| {
        let api = Arc::clone(&api);
        async move {
            let response = match console::method_named(&name) {
                Some(method) => gateway::call(api, method, request).await,
                None => Err(Status::not_found("the console has no such call")),
            };
            response.unwrap_or_else(|status| console::refusal(status.code().into(), status.message()))
        }
    };
    console::serve(request, |host| is_secure || access.is_console_host(host), call).await
}
