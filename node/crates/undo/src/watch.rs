//! Reads the live history through a watch, which etcd and all releases of Kuorum serve.

use std::time::Duration;

use anyhow::Result;
use kuorum_base::clock::Stopwatch;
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

pub(super) struct Watcher {
    pub(super) link: Link,
    requests: mpsc::Sender<WatchRequest>,
    pub(super) responses: Streaming<WatchResponse>,
}

/// How a read of the history has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Reading {
    Whole,
    /// The history up to this revision is compacted, and some of it was not read.
    Compacted(i64),
}

pub(super) fn request_for(range: KeyRange<'_>, start_revision: i64) -> WatchCreateRequest {
    let wire = cluster::range_request(range);
    WatchCreateRequest {
        key: wire.key,
        range_end: wire.range_end,
        start_revision,
        fragment: true,
        ..WatchCreateRequest::default()
    }
}

/// Visits the events up to a revision that the cluster has. After a failure, those of one revision may come twice.
pub(super) fn read(
    cluster: &Cluster,
    mut request: WatchCreateRequest,
    through: i64,
    visit: &mut dyn FnMut(Event) -> Result<()>,
) -> Result<Reading> {
    let (mut retry, mut open) = (Retry::default(), None::<Watcher>);
    while request.start_revision <= through {
        let link = open.as_ref().map_or_else(|| cluster.link(), |watcher| watcher.link.clone());
        let watcher = open.take().map_or_else(|| Watcher::start(cluster, link.clone(), &request), Ok);
        let response = match watcher.and_then(|watcher| open.insert(watcher).next_while_served(cluster)) {
            Ok(response) => response,
            Err(status) => {
                open = None;
                cluster.recover(&link, status, &mut retry)?;
                continue;
            }
        };
        if response.compact_revision > 0 {
            return Ok(Reading::Compacted(response.compact_revision));
        }
        if progress_of(&response).is_some_and(|revision| revision >= through) {
            break;
        }
        for event in response.events {
            let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            if revision > request.start_revision {
                (request.start_revision, retry) = (revision, Retry::default());
            }
            if revision <= through {
                visit(event)?;
            }
        }
    }
    Ok(Reading::Whole)
}

/// The revision up to which all events have arrived, if the response is a progress notification.
pub(super) fn progress_of(response: &WatchResponse) -> Option<i64> {
    response.header.filter(|_| !response.created && response.events.is_empty()).map(|header| header.revision)
}

/// Fails if the watch has ended for another reason than a compaction.
pub(super) fn checked(response: Option<WatchResponse>) -> Result<WatchResponse, Status> {
    match response {
        None => Err(Status::unavailable("the watch has ended")),
        Some(response) if !response.canceled || response.compact_revision > 0 => Ok(response),
        Some(response) if response.cancel_reason.contains("permission denied") => {
            Err(Status::permission_denied("etcdserver: permission denied"))
        }
        Some(response) => Err(Status::unavailable(format!("the watch has ended: {}", response.cancel_reason))),
    }
}

impl Watcher {
    pub(super) fn start(cluster: &Cluster, link: Link, create: &WatchCreateRequest) -> Result<Self, Status> {
        let (requests, queue) = mpsc::channel(1);
        requests.try_send(request(RequestUnion::CreateRequest(create.clone()))).expect("the queue is empty");
        let mut client = WatchClient::new(link.service()).max_decoding_message_size(usize::MAX);
        let responses = cluster.wait(client.watch(ReceiverStream::new(queue)))?.into_inner();
        Ok(Self { link, requests, responses })
    }

    /// Asks for a progress notification until any response comes.
    pub(super) async fn next_or_progress(&mut self) -> Result<Option<WatchResponse>, Status> {
        loop {
            // If the queue is full, a request is on its way. If it is closed, the stream says why.
            self.requests.try_send(request(RequestUnion::ProgressRequest(WatchProgressRequest {}))).ok();
            if let Ok(response) = tokio::time::timeout(PROGRESS_INTERVAL, self.responses.message()).await {
                return response;
            }
        }
    }

    /// Waits beyond `--timeout`, as long as the member answers other calls.
    fn next_while_served(&mut self, cluster: &Cluster) -> Result<WatchResponse, Status> {
        let silence = Stopwatch::start();
        loop {
            match cluster.wait(self.next_or_progress()) {
                Err(status) if status.code() == Code::DeadlineExceeded && silence.elapsed() < SILENCE_MAX => {
                    cluster.wait(cluster::header(self.link.service()))?;
                }
                response => return checked(response?),
            }
        }
    }
}

fn request(request: RequestUnion) -> WatchRequest {
    WatchRequest { request_union: Some(request) }
}
