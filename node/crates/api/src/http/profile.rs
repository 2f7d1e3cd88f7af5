//! `/debug/pprof/`: each thread's CPU time, run queue wait and disk I/O.
//!
//! Each component has its own thread, so this table shows which one is busy or stuck. etcd serves Go profiles here.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{Response, StatusCode, Uri};
use axum::routing::any;
use axum::{Extension, Router};
use kuorum_base::metrics::ThreadSample;
use tokio::sync::Semaphore;

use super::{busy, error, plain_text, query_values};
use crate::service::Node;
use crate::service::caller::Caller;
use crate::service::thread_pool::JobOwner;

/// The allowed sampling durations. The shortest is the default.
const SECONDS: RangeInclusive<u64> = 1..=60;
const PROFILES_MAX: usize = 4;
const NOT_GO: &str = "there are no profiles of Go here; /debug/pprof/ shows what each thread does";

static PERMITS: Semaphore = Semaphore::const_new(PROFILES_MAX);

pub(super) fn routes() -> Router<Arc<Node>> {
    let not_go = any(async || error(StatusCode::NOT_FOUND, NOT_GO));
    let routes = Router::new().route("/debug/pprof", any(threads)).route("/debug/pprof/", any(threads));
    routes.route("/debug/pprof/{*name}", not_go)
}

async fn threads(
    State(node): State<Arc<Node>>,
    Extension(caller): Extension<Arc<Caller>>,
    uri: Uri,
) -> Result<Response<Body>, Response<Body>> {
    let (least, most) = SECONDS.into_inner();
    let seconds = query_values(uri.query(), "seconds").next().map_or(Some(least), |text| text.parse().ok());
    let Some(seconds) = seconds.filter(|seconds| SECONDS.contains(seconds)) else {
        return Err(error(StatusCode::BAD_REQUEST, &format!("seconds must be a number from {least} to {most}")));
    };
    let _permit = PERMITS.try_acquire().map_err(|_| busy())?;
    let earlier = count(&node, &caller).await?;
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    Ok(plain_text(count(&node, &caller).await?.since(&earlier)))
}

async fn count(node: &Node, caller: &Caller) -> Result<ThreadSample, Response<Body>> {
    let counted = node.pools.medium.run(JobOwner::of(node, caller), ThreadSample::now).await.map_err(|_| busy())?;
    counted.map_err(|cause| error(StatusCode::NOT_IMPLEMENTED, &format!("cannot read threads from /proc: {cause}")))
}
