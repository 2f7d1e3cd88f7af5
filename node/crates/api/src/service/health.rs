//! grpc.health.v1. The empty service name means the whole server, which is SERVING whenever it responds.

use std::collections::BTreeMap;
use std::sync::Arc;

use kuorum_state::refusal::Refusal;
use prost::{Message, Name};

use super::caller::Caller;
use super::{Node, Result};

const PACKAGE: &str = "grpc.health.v1";
/// `ServingStatus.SERVING`.
const SERVING: i32 = 1;
/// `ServingStatus.SERVICE_UNKNOWN`.
const SERVICE_UNKNOWN: i32 = 3;

#[derive(Clone, PartialEq, Message)]
pub struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    pub(crate) service: String,
}

impl Name for HealthCheckRequest {
    const NAME: &'static str = "HealthCheckRequest";
    const PACKAGE: &'static str = PACKAGE;
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct HealthListRequest {}

impl Name for HealthListRequest {
    const NAME: &'static str = "HealthListRequest";
    const PACKAGE: &'static str = PACKAGE;
}

#[derive(Clone, PartialEq, Message)]
pub struct HealthListResponse {
    #[prost(btree_map = "string, message", tag = "1")]
    statuses: BTreeMap<String, HealthCheckResponse>,
}

/// # Errors
/// For any service name but the empty one.
pub(crate) async fn check(_: Arc<Node>, _: Arc<Caller>, request: HealthCheckRequest) -> Result<HealthCheckResponse> {
    serving(&request).ok_or(Refusal::UnknownHealthService)
}

pub(crate) async fn list(_: Arc<Node>, _: Arc<Caller>, _: HealthListRequest) -> Result<HealthListResponse> {
    Ok(HealthListResponse { statuses: [(String::new(), HealthCheckResponse { status: SERVING })].into() })
}

/// Streams a service's health. It never changes while the server runs, so the stream has one message.
pub struct HealthWatch(Option<HealthCheckResponse>);

pub(crate) async fn watch(_: Arc<Node>, _: Arc<Caller>, request: HealthCheckRequest) -> Result<HealthWatch> {
    Ok(HealthWatch(Some(serving(&request).unwrap_or(HealthCheckResponse { status: SERVICE_UNKNOWN }))))
}

impl HealthWatch {
    pub(crate) async fn next(&mut self) -> HealthCheckResponse {
        match self.0.take() {
            Some(status) => status,
            None => std::future::pending().await,
        }
    }
}

fn serving(request: &HealthCheckRequest) -> Option<HealthCheckResponse> {
    request.service.is_empty().then_some(HealthCheckResponse { status: SERVING })
}
