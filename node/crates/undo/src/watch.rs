//! Reads the live history through a watch, which etcd and all releases of Kuorum serve.

use std::time::Duration;

use anyhow::Result;
use kuorum_base::clock::Stopwatch;
use kuorum_base::error_text::WatchCancelReason;
use kuorum_proto::etcdserverpb::watch_client::WatchClient;
use kuorum_proto::etcdserverpb::watch_request::RequestUnion;
use kuorum_proto::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use kuorum_proto::mvccpb::Event;
use kuorum_store::mvcc::key_range::KeyRange;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::cluster::{self, Cluster, Link, Retry};

/// A member may ignore a progress request while the watcher catches up, so it is repeated.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(20);
/// A member sends nothing while it reads a long history without a matching event.
const SILENCE_MAX: Duration = Duration::from_secs(600);

/// An open watch stream with one watcher.
pub(super) struct Watcher {
    pub(super) link: Link,
    requests: mpsc::Sender<WatchRequest>,
    pub(super) responses: Streaming<WatchResponse>,
}

/// How a read of the history has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReadOutcome {
    Complete,
    /// The history up to this revision is compacted, and some of it was not read.
    Compacted(i64),
}

/// Returns the request that watches `range` from `start_revision`. Large responses may come in fragments.
pub(super) fn request_for(range: KeyRange<'_>, start_revision: i64) -> WatchCreateRequest {
    let range_request = cluster::range_request(range);
    WatchCreateRequest {
        key: range_request.key,
        range_end: range_request.range_end,
        start_revision,
        fragment: true,
        ..WatchCreateRequest::default()
    }
}

/// Calls `visit` for each event of the watch `request`, up to the revision `through`, which the cluster must already
/// have. It resumes after transient failures, so the events of one revision may be visited twice.
pub(super) fn read(
    cluster: &Cluster,
    mut request: WatchCreateRequest,
    through: i64,
    visit: &mut dyn FnMut(Event) -> Result<()>,
) -> Result<ReadOutcome> {
    let mut retry = Retry::default();
    let mut open_watcher: Option<Watcher> = None;
    while request.start_revision <= through {
        let Some(watcher) = &mut open_watcher else {
            let link = cluster.link();
            match Watcher::start(cluster, link.clone(), &request) {
                Ok(watcher) => open_watcher = Some(watcher),
                Err(status) => cluster.recover(&link, status, &mut retry)?,
            }
            continue;
        };

        let response = match watcher.next_while_member_answers(cluster) {
            Ok(response) => response,
            Err(status) => {
                let link = watcher.link.clone();
                open_watcher = None;
                cluster.recover(&link, status, &mut retry)?;
                continue;
            }
        };
        if response.compact_revision > 0 {
            return Ok(ReadOutcome::Compacted(response.compact_revision));
        }
        if progress_of(&response).is_some_and(|revision| revision >= through) {
            break;
        }

        for event in response.events {
            let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            if revision > request.start_revision {
                // A new watcher would resume here. After this progress, its retries get the whole timeout again.
                request.start_revision = revision;
                retry = Retry::default();
            }
            if revision <= through {
                visit(event)?;
            }
        }
    }
    Ok(ReadOutcome::Complete)
}

/// Returns the revision up to which all events have arrived, or `None` if the response is not a progress notification.
pub(super) fn progress_of(response: &WatchResponse) -> Option<i64> {
    let is_progress_notification = !response.created && response.events.is_empty();
    if !is_progress_notification {
        return None;
    }
    response.header.map(|header| header.revision)
}

/// Returns the response of a watch stream, where `None` is the end of the stream. Fails if the watch has ended for
/// another reason than a compaction.
pub(super) fn check_response(response: Option<WatchResponse>) -> Result<WatchResponse, Status> {
    match response {
        None => Err(Status::unavailable("the member closed the watch stream")),
        Some(response) if !response.canceled || response.compact_revision > 0 => Ok(response),
        Some(response)
            if WatchCancelReason::classify(&response.cancel_reason) == WatchCancelReason::PermissionDenied =>
        {
            Err(Status::permission_denied("etcdserver: permission denied"))
        }
        Some(response) => {
            Err(Status::unavailable(format!("the member canceled the watch: {}", response.cancel_reason)))
        }
    }
}

impl Watcher {
    /// Opens a watch stream over `link`, and sends the request that creates the watcher.
    pub(super) fn start(cluster: &Cluster, link: Link, create: &WatchCreateRequest) -> Result<Self, Status> {
        let (requests, queue) = mpsc::channel(1);
        let create = watch_request(RequestUnion::CreateRequest(create.clone()));
        requests.try_send(create).expect("the queue is empty");

        let mut client = WatchClient::new(link.service()).max_decoding_message_size(usize::MAX);
        let responses = cluster.wait(client.watch(ReceiverStream::new(queue)))?.into_inner();
        Ok(Self { link, requests, responses })
    }

    /// Returns the next response, and asks for progress notifications until one comes. `None` is the end of the stream.
    pub(super) async fn next_or_progress(&mut self) -> Result<Option<WatchResponse>, Status> {
        loop {
            // If the queue is full, a request is on its way. If it is closed, the stream says why.
            let progress_request = watch_request(RequestUnion::ProgressRequest(WatchProgressRequest {}));
            self.requests.try_send(progress_request).ok();

            if let Ok(response) = tokio::time::timeout(PROGRESS_INTERVAL, self.responses.message()).await {
                return response;
            }
        }
    }

    /// Returns the next response. It waits beyond `--timeout`, up to [`SILENCE_MAX`], while the member answers other
    /// calls.
    fn next_while_member_answers(&mut self, cluster: &Cluster) -> Result<WatchResponse, Status> {
        let silence = Stopwatch::start();
        loop {
            match cluster.wait(self.next_or_progress()) {
                Ok(response) => return check_response(response),
                Err(status) if status.code() == Code::DeadlineExceeded && silence.elapsed() < SILENCE_MAX => {
                    // A member that does not answer this either is down, and not just busy with the history.
                    cluster.wait(cluster::header(self.link.service()))?;
                }
                Err(status) => return Err(status),
            }
        }
    }
}

fn watch_request(request: RequestUnion) -> WatchRequest {
    WatchRequest { request_union: Some(request) }
}
