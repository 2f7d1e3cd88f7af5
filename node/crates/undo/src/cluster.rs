//! Blocking calls to the cluster. They are retried through a leader change, a member's restart and an expired token.

use std::time::Duration;
use std::{fmt, thread, vec};

use anyhow::{Result, bail};
use bytes::Bytes;
use kuorum_base::clock::Stopwatch;
use kuorum_base::error_text::CallFailure;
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

/// A client of the live cluster, which reconnects after transient failures.
pub(super) struct Cluster {
    runtime: Handle,
    members: ClusterEndpoints,
    interrupt: Interrupt,
    /// The cluster ID. It is 0 only while [`Self::open`] asks for it.
    id: u64,
    // A lock, because the threads that write share one connection, and whichever sees it fail replaces it.
    link: Mutex<Link>,
}

/// A connection to one member.
#[derive(Clone)]
pub(super) struct Link {
    member: MemberConnection,
    /// The number of connections before this one.
    pub(super) generation: u64,
}

/// A member's answer that a retry would not change.
#[derive(Debug)]
pub(super) struct Refused {
    status: Status,
    /// The status in words for the user.
    message: String,
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Refused {}

/// The retries of one call. They end when `--timeout` has passed since its first failure.
#[derive(Default)]
pub(super) struct Retry {
    since_first_failure: Option<Stopwatch>,
}

/// The revision at which a [`Scan`] reads.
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
    /// Connects to a member, and reads the cluster ID.
    pub(super) fn open(flags: &ClusterFlags, invocation: &Invocation) -> Result<Self> {
        let runtime = invocation.runtime.clone();
        let members = flags.resolve()?;
        let member = runtime.block_on(MemberConnection::open(&members))?;
        let link = Mutex::new(Link { member, generation: 0 });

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

    /// Returns the current revision, by a linearizable read.
    pub(super) fn revision(&self) -> Result<i64> {
        Ok(self.call(header)?.revision)
    }

    /// Reads a key at the current revision. Returns `None` if the key does not exist.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<KeyValue>> {
        self.get_at(key, 0)
    }

    /// Reads a key at a revision. 0 stands for the current one. Returns `None` if the key did not exist then.
    pub(super) fn get_at(&self, key: &[u8], revision: i64) -> Result<Option<KeyValue>> {
        let request = RangeRequest { key: Bytes::copy_from_slice(key), revision, ..RangeRequest::default() };
        let mut response = self.call(async |service| kv(service).range(request.clone()).await)?;
        Ok(response.kvs.pop())
    }

    /// Reads a range in key order, holding one chunk in memory.
    pub(super) fn scan(&self, range: KeyRange<'_>, at: ReadAt, fields: Fields) -> Scan<'_> {
        let request = RangeRequest { keys_only: fields == Fields::KeysOnly, ..range_request(range) };
        Scan { cluster: self, request, at, stream: None, chunk: Vec::new().into_iter(), is_done: range.is_empty() }
    }

    /// Makes a gRPC call, and retries it after transient failures. The call must be safe to repeat.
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

    /// Returns the current connection.
    pub(super) fn link(&self) -> Link {
        self.link.lock().clone()
    }

    /// Blocks until one step of a call is done. Returns `DeadlineExceeded` if that takes longer than `--timeout`.
    pub(super) fn wait<T>(&self, step: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        let timeout = self.members.timeout;
        match self.runtime.block_on(async { tokio::time::timeout(timeout, step).await }) {
            Ok(result) => result,
            Err(_elapsed) => Err(Status::deadline_exceeded(format!(
                "no answer came within {} s; check the cluster with `kuorum status`",
                timeout.as_secs()
            ))),
        }
    }

    /// Prepares a retry after a call over the connection `failed` returned `status`: pauses, and then reconnects.
    ///
    /// # Errors
    /// An error means that the caller must not retry: the status is not transient ([`Refused`]), the user has
    /// interrupted the command, `--timeout` has passed, or the endpoints now lead to another cluster.
    pub(super) fn recover(&self, failed: &Link, status: Status, retry: &mut Retry) -> Result<()> {
        let error = failed.member.error_of(&status);
        if !is_transient(&status) {
            return Err(Refused { status, message: error.to_string() }.into());
        }
        self.interrupt.check()?;

        let since_first_failure = retry.since_first_failure.get_or_insert_with(Stopwatch::start);
        if since_first_failure.elapsed() >= self.members.timeout {
            return Err(error);
        }

        thread::sleep(RETRY_PAUSE);
        self.reconnect(failed)
    }

    /// Replaces the connection `failed`, unless another thread has already done so. Fails only if the new connection
    /// leads to another cluster.
    fn reconnect(&self, failed: &Link) -> Result<()> {
        let mut link = self.link.lock();
        if link.generation != failed.generation {
            return Ok(());
        }

        // If no member answers now, the next attempt fails too, and says why.
        let Ok(member) = self.runtime.block_on(MemberConnection::open(&self.members)) else { return Ok(()) };
        let Ok(response) = self.wait(header(member.service.clone())) else { return Ok(()) };

        // Revisions mean nothing in another cluster, such as one that was restored meanwhile.
        let found_id = response.get_ref().cluster_id;
        if self.id != 0 && found_id != self.id {
            bail!(
                "{} belongs to cluster {found_id:x}, but the command began in cluster {:x}: check --endpoints",
                member.endpoint,
                self.id
            );
        }

        *link = Link { member, generation: link.generation + 1 };
        Ok(())
    }
}

impl Link {
    pub(super) fn service(&self) -> AuthChannel {
        self.member.service.clone()
    }
}

/// Returns a client of etcd's KV service that accepts responses of any size.
pub(super) fn kv(service: AuthChannel) -> KvClient<AuthChannel> {
    KvClient::new(service).max_decoding_message_size(usize::MAX)
}

/// Reads a response header, which has the cluster ID and the current revision.
///
/// An empty transaction is a linearizable read that needs no permission.
pub(super) async fn header(service: AuthChannel) -> Result<Response<ResponseHeader>, Status> {
    let response = kv(service).txn(TxnRequest::default()).await?;
    Ok(response.map(|txn| txn.header.unwrap_or_default()))
}

/// Returns the request that reads all keys of `range` at the current revision.
pub(super) fn range_request(range: KeyRange<'_>) -> RangeRequest {
    let end = match range {
        KeyRange::One(_) => &[][..],
        KeyRange::Span(_, end) => end,
        KeyRange::From(_) => &[0],
    };
    // etcd refuses an empty key, so a range from the very beginning starts at the smallest key, a zero byte.
    let key = Bytes::copy_from_slice(range.start().max(&[0]));
    let range_end = Bytes::copy_from_slice(end);
    RangeRequest { key, range_end, ..RangeRequest::default() }
}

/// Returns true if the same call may succeed a little later, or on another member. A write that fails with such a
/// status may have been applied.
pub(super) fn is_transient(status: &Status) -> bool {
    is_transport_error(status)
        || has_stale_token(status)
        || matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled)
        || matches!(CallFailure::classify(status.message()), CallFailure::TooManyRequests | CallFailure::TimedOut)
}

/// Returns true if a read failed because its revision is compacted.
pub(super) fn is_compacted(status: &Status) -> bool {
    status.code() == Code::OutOfRange && CallFailure::classify(status.message()) == CallFailure::Compacted
}

/// Returns true if a member refused a call because the user has no permission.
pub(super) fn is_denied(error: &anyhow::Error) -> bool {
    refusal(error).is_some_and(|status| status.code() == Code::PermissionDenied)
}

/// Returns the member's gRPC status if the error is [`Refused`], and `None` for any other error.
pub(super) fn refusal(error: &anyhow::Error) -> Option<&Status> {
    error.downcast_ref::<Refused>().map(|refused| &refused.status)
}

/// An iterator over the keys of a range, which arrive in chunks from a `RangeStream` call.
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
            if let Err(error) = self.fetch_chunk() {
                self.is_done = true;
                return Some(Err(error));
            }
        }
        self.chunk.next().map(Ok)
    }
}

impl Scan<'_> {
    /// Receives the next chunk, with retries. After a failure, a new stream continues after the last received key.
    fn fetch_chunk(&mut self) -> Result<()> {
        let mut retry = Retry::default();
        loop {
            let (link, stream) = match self.stream.take() {
                Some(OpenStream { link, responses }) => (link, Some(responses)),
                None => (self.cluster.link(), None),
            };
            let was_open = stream.is_some();
            let Err(status) = self.receive_chunk(&link, stream) else { return Ok(()) };

            if is_compacted(&status) && matches!(self.at, ReadAt::Present(_)) {
                self.at = ReadAt::Now;
                continue;
            }
            // The member has given up the revision of a slow reader. A new stream shows whether it is compacted.
            if was_open && status.code() == Code::ResourceExhausted {
                continue;
            }
            if status.code() == Code::Unimplemented {
                bail!("the server does not support the RangeStream call: name a Kuorum member in --endpoints");
            }
            self.cluster.recover(&link, status, &mut retry)?;
        }
    }

    /// Makes one attempt to receive the next chunk from `stream`. Without a stream, it opens one over `link`.
    fn receive_chunk(&mut self, link: &Link, stream: Option<Streaming<RangeStreamResponse>>) -> Result<(), Status> {
        self.request.revision = match self.at {
            ReadAt::Revision(revision) | ReadAt::Present(revision) => revision,
            ReadAt::Now => 0,
        };
        let mut stream = match stream {
            Some(stream) => stream,
            None => self.cluster.wait(kv(link.service()).range_stream(self.request.clone()))?.into_inner(),
        };

        let message = self.cluster.wait(stream.message())?;
        let Some(chunk) = message.and_then(|message| message.range_response) else {
            return Err(Status::unavailable("the member ended its response before it had sent all keys"));
        };

        // Only the last chunk has a header.
        let is_last_chunk = chunk.header.is_some();
        let is_single_key_found = self.request.range_end.is_empty() && !chunk.kvs.is_empty();
        self.is_done = is_last_chunk || is_single_key_found;
        if let Some(last) = chunk.kvs.last() {
            // A new stream would start at the smallest key after this one.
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
