//! `/metrics`: samples the gauges whose values other modules own, then renders all series, with gzip if asked.

use std::io::Write as _;
use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, VARY};
use axum::http::{HeaderMap, HeaderValue, Response, StatusCode};
use flate2::Compression;
use flate2::write::GzEncoder;
use kuorum_base::budget::BudgetUse;
use kuorum_base::clock::throttle;
use kuorum_base::metrics;
use kuorum_proto::etcdserverpb::AlarmType;
use kuorum_state::cluster::MemberId;
use kuorum_state::limit::Limit;

use super::{error, typed};
use crate::service::Node;
use crate::service::caller::Caller;
use crate::service::encoded::counted;
use crate::service::thread_pool::JobOwner;

const FORMAT: HeaderValue = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8; escaping=underscores");

/// The compressing thread may yield its core after this many bytes.
const GZIP_STEP_BYTES: usize = 16 << 10;

/// etcd's compacted revision while nothing has been compacted.
const NEVER_COMPACTED: i64 = -1;

pub(super) async fn metrics(
    State(node): State<Arc<Node>>,
    Extension(caller): Extension<Arc<Caller>>,
    headers: HeaderMap,
) -> Response<Body> {
    let busy = || error(StatusCode::SERVICE_UNAVAILABLE, "the client buffer is full; try again later");
    if node.wait_for_budget(BudgetUse::MetricsScrape).await.is_err() {
        return busy();
    }
    sample(&node);
    let (budget, is_gzip) = (node.budget.clone(), prefers_gzip(&headers));
    // Rendering and compressing take some milliseconds each.
    let render = move || {
        let page = metrics::get().render().into_bytes();
        counted(if is_gzip { gzip(&page) } else { page }.into(), &budget)
    };
    let Ok(body) = node.pools.medium.run(JobOwner::of(&node, &caller), render).await else { return busy() };
    let mut response = typed(FORMAT, body);
    response.headers_mut().insert(VARY, HeaderValue::from_static("Accept-Encoding"));
    if is_gzip {
        response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    response
}

/// Whether `Accept-Encoding` allows gzip, and does not rank plain text higher (RFC 9110, 12.5.3).
fn prefers_gzip(headers: &HeaderMap) -> bool {
    let lists = || headers.get_all(ACCEPT_ENCODING).iter().filter_map(|list| list.to_str().ok());
    let weight = |name: &str| {
        let mut codings =
            lists().flat_map(|list| list.split(',')).map(|coding| coding.split_once(';').unwrap_or((coding, "q=1")));
        let (_, parameter) = codings.find(|(coding, _)| coding.trim().eq_ignore_ascii_case(name))?;
        // A weight that can't be read allows nothing.
        Some(parameter.split_once('=').and_then(|(_, weight)| weight.trim().parse::<f32>().ok()).unwrap_or(0.0))
    };
    let gzip = weight("gzip").or_else(|| weight("x-gzip")).or_else(|| weight("*")).unwrap_or(0.0);
    gzip > 0.0 && weight("identity").or_else(|| weight("*")).is_none_or(|plain| gzip >= plain)
}

fn gzip(page: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    for step in page.chunks(GZIP_STEP_BYTES) {
        encoder.write_all(step).expect("a vector takes every write");
        throttle::pause_if_due();
    }
    encoder.finish().expect("a vector takes every write")
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floats; revisions and sizes beyond 2^53 don't occur")]
fn sample(node: &Node) {
    let metrics = metrics::get();
    let raft = node.consensus.status();
    let server = &metrics.server;
    server.has_leader.set(f64::from(raft.leader.is_some()));
    metrics.set_feature_levels(node.members.level().0, node.own.build.fence.level_max().0);
    let epoch = node.plugins.epoch().get();
    if epoch > 0 || node.loaded_plugins.has_plugins() {
        metrics.policies().epoch.set(epoch as f64);
        let alarm = node.plugins.quota().decision().map_or(0, |decision| decision.alarm);
        metrics.policies().quota_alarm.set(alarm);
        node.loaded_plugins.update_quarantine_gauges();
    }
    server.quota_backend_bytes.set(node.quota_bytes() as f64);
    server.is_leader.set(f64::from(raft.is_leader));
    server.is_learner.set(f64::from(node.is_learner()));
    server.auth_revision.set(node.users.auth.view().revision() as f64);
    server.leader_changes_seen.absolute(raft.leader_changes);
    server.proposals_pending.set(raft.pending as f64);
    server.proposals_committed.set(raft.committed.get() as f64);
    server.proposals_applied.set(raft.applied.get() as f64);
    let raised = node.alarms.list(AlarmType::None.into()).into_iter();
    let named = raised.filter_map(|raised| {
        let alarm = AlarmType::try_from(raised.alarm).ok()?;
        Some((MemberId(raised.member_id).to_string(), alarm.as_str_name()))
    });
    metrics.set_alarms(named.collect());
    // An alert sees the first loss or refusal only if the zero was exported.
    metrics.audit_lines_lost().increment(0);
    for limit in Limit::ALL {
        metrics.limit_refusals(limit.name()).increment(0);
    }
    let client_buffer = metrics.client_buffer();
    client_buffer.bytes.set(node.budget.reserved_bytes() as f64);
    client_buffer.bytes_max.set(node.budget.bytes_max() as f64);
    let (limits, requests) = (metrics.client_limits(), node.request_budget.usage());
    limits.request_bytes.set(requests.bytes as f64);
    limits.request_bytes_max.set(requests.bytes_max as f64);
    limits.waiting_requests.set(requests.waiting as f64);
    if let Some(slots) = node.client_slots.get() {
        let connections = slots.usage();
        limits.connections.set(connections.open as f64);
        limits.connections_max.set(connections.limit as f64);
        limits.evicted_connections.absolute(slots.evictions());
    }
    metrics.watch_lag().seconds.set(node.watch.lag().as_secs_f64());
    metrics
        .watch_lag()
        .slowest_seconds
        .set(node.watch.lagging().first().map_or(0.0, |watcher| watcher.lag_ms as f64 / 1e3));
    metrics.set_disk(node.admitter.disk_free_bytes() as f64, kuorum_base::files::WAL_WRITES.oldest().as_secs_f64());
    let mut certificates = crate::service::monitor::certificates(node);
    certificates.sort_by_key(|certificate| std::cmp::Reverse(certificate.not_after_s));
    certificates
        .iter()
        .for_each(|certificate| metrics.set_certificate_expiry(&certificate.role, certificate.not_after_s as f64));
    let mvcc = &metrics.mvcc;
    let sizes = node.sizes();
    mvcc.db_bytes.set(sizes.allocated_bytes as f64);
    mvcc.db_in_use_bytes.set(sizes.in_use_bytes as f64);
    metrics.set_etcd_size_estimate(crate::service::quota::etcd_bytes(node) as f64);
    mvcc.keys.set(node.store.get().key_count() as f64);
    mvcc.current_revision.set(node.store.get().revision().0 as f64);
    let compacted = node.store.get().compacted().0;
    mvcc.compact_revision.set(if compacted <= 0 { NEVER_COMPACTED } else { compacted } as f64);
}
