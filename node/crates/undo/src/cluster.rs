//! Blocking calls to the cluster. They outlast a leader change, a member's restart and an expired token.

use std::time::Duration;
use std::{fmt, thread, vec};

use anyhow::{Result, anyhow, bail};
use bytes::Bytes;
use kuorum_base::clock::Stopwatch;
use kuorum_client::access::ClusterFlags;
use kuorum_client::connection::{ClusterEndpoints, MemberConnection, has_stale_token, is_transport_error};
use kuorum_net::channel::AuthChannel;
use kuorum_proto::etcdserverpb::kv_client::KvClient;
use kuorum_proto::etcdserverpb::{RangeRequest, RangeStreamResponse, ResponseHeader, TxnRequest};
use kuorum_proto::mvccpb::KeyValue;
use kuorum_store::mvcc::key_range::KeyRange;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tonic::{Code, Response, Status, Streaming};

use super::Invocation;
use super::interrupt::Interrupt;

const RETRY_PAUSE: Duration = Duration::from_millis(100);

pub(super) struct Cluster {
    runtime: Handle,
    members: ClusterEndpoints,
    interrupt: Interrupt,
    id: u64,
    // A lock, because the threads that write share one connection, and whichever sees it fail replaces it.
    link: Mutex<Link>,
}

/// A connection, and how many there were before it.
#[derive(Clone)]
pub(super) struct Link {
    member: MemberConnection,
    pub(super) generation: u64,
}

/// A member's answer that a retry would not change.
#[derive(Debug)]
pub(super) struct Refused(pub(super) Status, String);

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.1)
    }
}

impl std::error::Error for Refused {}

/// The retries of one call. They end when `--timeout` has passed since its first failure.
#[derive(Default)]
pub(super) struct Retry(Option<Stopwatch>);

#[derive(Clone, Copy, Debug)]
pub(super) enum ReadAt {
    Revision(i64),
    /// A recent revision. If it gets compacted, the read goes on at the current one.
    Present(i64),
    Now,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fields {
    All,
    /// Without values and leases.
    KeysOnly,
}

impl Cluster {
    pub(super) fn open(flags: &ClusterFlags, invocation: &Invocation) -> Result<Self> {
        let runtime = invocation.runtime.clone();
        let members = flags.resolve()?;
        let link = Mutex::new(Link { member: runtime.block_on(MemberConnection::open(&members))?, generation: 0 });
        let mut cluster = Self { runtime, members, interrupt: invocation.interrupt.clone(), id: 0, link };
        cluster.id = cluster.call(header)?.cluster_id;
        Ok(cluster)
    }

    pub(super) fn id(&self) -> u64 {
        self.id
    }

    pub(super) fn endpoints(&self) -> &ClusterEndpoints {
        &self.members
    }

    /// The current revision, by a linearizable read.
    pub(super) fn revision(&self) -> Result<i64> {
        Ok(self.call(header)?.revision)
    }

    pub(super) fn get(&self, key: &[u8]) -> Result<Option<KeyValue>> {
        self.get_at(key, 0)
    }

    /// Reads a key at a revision. 0 stands for the current one.
    pub(super) fn get_at(&self, key: &[u8], revision: i64) -> Result<Option<KeyValue>> {
        let request = RangeRequest { key: Bytes::copy_from_slice(key), revision, ..RangeRequest::default() };
        Ok(self.call(async |service| kv(service).range(request.clone()).await)?.kvs.pop())
    }

    /// Reads a range in key order, holding one chunk in memory.
    pub(super) fn scan(&self, range: KeyRange<'_>, at: ReadAt, fields: Fields) -> Scan<'_> {
        let request = RangeRequest { keys_only: fields == Fields::KeysOnly, ..range_request(range) };
        Scan { cluster: self, request, at, stream: None, chunk: Vec::new().into_iter(), is_done: range.is_empty() }
    }

    /// Makes a call that is safe to repeat.
    ///
    /// # Errors
    /// [`Refused`], or the last failure once the retries have ended.
    pub(super) fn call<T>(&self, call: impl AsyncFn(AuthChannel) -> Result<Response<T>, Status>) -> Result<T> {
        let mut retry = Retry::default();
        loop {
            let link = self.link();
            match self.wait(call(link.service())) {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) => self.recover(&link, status, &mut retry)?,
            }
        }
    }

    pub(super) fn link(&self) -> Link {
        self.link.lock().clone()
    }

    /// Waits for one step of a call, up to `--timeout`.
    pub(super) fn wait<T>(&self, step: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        let timeout = self.members.timeout;
        let late = |_| {
            Err(Status::deadline_exceeded(format!("no answer came within {} s; see kuorum status", timeout.as_secs())))
        };
        self.runtime.block_on(async { tokio::time::timeout(timeout, step).await.unwrap_or_else(late) })
    }

    /// Prepares the next attempt after a call over `failed` has returned `status`. Fails if there is to be none.
    pub(super) fn recover(&self, failed: &Link, status: Status, retry: &mut Retry) -> Result<()> {
        let error = failed.member.error_of(&status);
        if !is_transient(&status) {
            return Err(Refused(status, error.to_string()).into());
        }
        self.interrupt.check()?;
        if retry.0.get_or_insert_with(Stopwatch::start).elapsed() >= self.members.timeout {
            return Err(error);
        }
        thread::sleep(RETRY_PAUSE);
        let mut link = self.link.lock();
        // If no member answers now, the next attempt fails too, and says why.
        if link.generation == failed.generation
            && let Ok(member) = self.runtime.block_on(MemberConnection::open(&self.members))
            && let Ok(found) = self.wait(header(member.service.clone()))
        {
            // Revisions mean nothing in another cluster, such as one that was restored meanwhile.
            let id = found.get_ref().cluster_id;
            if self.id != 0 && id != self.id {
                bail!("{} is of cluster {id:x}, but the command began in cluster {:x}", member.endpoint, self.id);
            }
            *link = Link { member, generation: link.generation + 1 };
        }
        Ok(())
    }
}

impl Link {
    pub(super) fn service(&self) -> AuthChannel {
        self.member.service.clone()
    }
}

pub(super) fn kv(service: AuthChannel) -> KvClient<AuthChannel> {
    KvClient::new(service).max_decoding_message_size(usize::MAX)
}

/// An empty transaction is a linearizable read that needs no permission.
pub(super) async fn header(service: AuthChannel) -> Result<Response<ResponseHeader>, Status> {
    Ok(kv(service).txn(TxnRequest::default()).await?.map(|response| response.header.unwrap_or_default()))
}

pub(super) fn range_request(range: KeyRange<'_>) -> RangeRequest {
    let end = match range {
        KeyRange::One(_) => &[][..],
        KeyRange::Span(_, end) => end,
        KeyRange::From(_) => &[0],
    };
    let key = Bytes::copy_from_slice(range.start().max(&[0]));
    let range_end = Bytes::copy_from_slice(end);
    RangeRequest { key, range_end, ..RangeRequest::default() }
}

/// Whether the same call may work a moment later, or on another member. A write that fails so may have been applied.
pub(super) fn is_transient(status: &Status) -> bool {
    is_transport_error(status)
        || has_stale_token(status)
        || matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled)
        || ["etcdserver: too many requests", "etcdserver: request timed out"]
            .iter()
            .any(|text| status.message().starts_with(text))
}

pub(super) fn is_compacted(status: &Status) -> bool {
    status.code() == Code::OutOfRange && status.message().ends_with("has been compacted")
}

pub(super) fn is_denied(error: &anyhow::Error) -> bool {
    refusal(error).is_some_and(|status| status.code() == Code::PermissionDenied)
}

/// The member's answer, if the error is a refusal.
pub(super) fn refusal(error: &anyhow::Error) -> Option<&Status> {
    error.downcast_ref::<Refused>().map(|refused| &refused.0)
}

pub(super) struct Scan<'a> {
    cluster: &'a Cluster,
    /// The part of the range that has not arrived.
    request: RangeRequest,
    at: ReadAt,
    stream: Option<OpenStream>,
    chunk: vec::IntoIter<KeyValue>,
    is_done: bool,
}

struct OpenStream {
    link: Link,
    responses: Streaming<RangeStreamResponse>,
}

impl Iterator for Scan<'_> {
    type Item = Result<KeyValue>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.chunk.len() == 0 && !self.is_done {
            if let Err(error) = self.fetch() {
                self.is_done = true;
                return Some(Err(error));
            }
        }
        self.chunk.next().map(Ok)
    }
}

impl Scan<'_> {
    /// Receives the next chunk. After a failure, a new stream continues behind the last key.
    fn fetch(&mut self) -> Result<()> {
        let mut retry = Retry::default();
        loop {
            let (link, stream) = match self.stream.take() {
                Some(OpenStream { link, responses }) => (link, Some(responses)),
                None => (self.cluster.link(), None),
            };
            let was_open = stream.is_some();
            match self.receive(&link, stream) {
                Ok(()) => return Ok(()),
                Err(status) if is_compacted(&status) && matches!(self.at, ReadAt::Present(_)) => self.at = ReadAt::Now,
                // The member has given up the revision of a slow reader. A new stream shows whether it is compacted.
                Err(status) if was_open && status.code() == Code::ResourceExhausted => {}
                Err(status) if status.code() == Code::Unimplemented => {
                    return Err(anyhow!("the member lacks the call RangeStream: name a member of Kuorum"));
                }
                Err(status) => self.cluster.recover(&link, status, &mut retry)?,
            }
        }
    }

    fn receive(&mut self, link: &Link, stream: Option<Streaming<RangeStreamResponse>>) -> Result<(), Status> {
        self.request.revision = match self.at {
            ReadAt::Revision(revision) | ReadAt::Present(revision) => revision,
            ReadAt::Now => 0,
        };
        let mut stream = match stream {
            Some(stream) => stream,
            None => self.cluster.wait(kv(link.service()).range_stream(self.request.clone()))?.into_inner(),
        };
        let message = self.cluster.wait(stream.message())?.and_then(|message| message.range_response);
        let chunk = message.ok_or_else(|| Status::unavailable("the range ended before its last chunk"))?;
        // Only the last chunk has a header.
        self.is_done = chunk.header.is_some() || (self.request.range_end.is_empty() && !chunk.kvs.is_empty());
        if let Some(last) = chunk.kvs.last() {
            self.request.key = [&last.key[..], &[0]].concat().into();
        }
        self.chunk = chunk.kvs.into_iter();
        if self.is_done {
            // A stream that is dropped before its end counts as canceled.
            self.cluster.wait(stream.message()).ok();
        } else {
            self.stream = Some(OpenStream { link: link.clone(), responses: stream });
        }
        Ok(())
    }
}
