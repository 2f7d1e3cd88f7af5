//! `record`: saves the actual and potential inputs of plugins on running members to a file, for `replay`.
//!
//! Each member sends its own records. If one disconnects, the recording goes on with the others, and includes it again
//! once it is back. A member that refuses the user ends the recording.

use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use futures::stream::{self, Stream, StreamExt as _};
use kuorum_client::connection::{ClusterEndpoints, MemberConnection, is_auth_error};
use kuorum_client::output::{self, OutputFormat};
use kuorum_proto::etcdserverpb::RangeRequest;
use kuorum_proto::etcdserverpb::kv_client::KvClient;
use kuorum_proto::kuorum::v1::plugin_record::What;
use kuorum_proto::kuorum::v1::{PluginRecord, PluginRecordRequest, PluginRecordedKey, PluginRecords};
use kuorum_store::mvcc::key_range::prefix_end;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status, Streaming};

use super::arguments::RecordArgs;
use super::recording::{RecordingSpace, RecordingWriter};

/// The most bytes that are recorded of a value. A request hands plugins no more than this.
const VALUE_BYTES_MAX: u32 = 8 << 10;
const PAGE_KEYS: i64 = 256;
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// How long records may be in flight from a responsive member, which batches them briefly.
const DRAIN_DELAY: Duration = Duration::from_millis(300);
/// How long the end of a recording waits for stalled members.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn record(members: &ClusterEndpoints, output: OutputFormat, record: &RecordArgs) -> Result<()> {
    let request = PluginRecordRequest {
        prefixes: record.prefixes.clone(),
        value_bytes_max: if record.redact { 0 } else { VALUE_BYTES_MAX },
    };
    let mut sources = Vec::new();
    for endpoint in &members.endpoints {
        let stream = Some(open(members, endpoint, &request).await?);
        let source = MemberStream { members, endpoint, request: &request, stream };
        let records = stream::unfold(source, |mut source| async move { Some((source.next().await, source)) });
        sources.push(records.boxed_local());
    }
    let mut records = stream::select_all(sources);
    // The file is created once every member responds, so that a mistake leaves none behind.
    let mut file = RecordingWriter::create(&record.out, record.max_bytes)?;
    let mut space = copy_keys(members, record, &mut file).await?;
    output::say(&format!("recording {}", members.endpoints.join(", ")));
    if space == RecordingSpace::Left {
        let stopped = async {
            tokio::select! {
                () = sleep(record.duration) => {}
                Ok(()) = tokio::signal::ctrl_c() => {}
            }
        };
        let drained = async {
            timeout(DRAIN_TIMEOUT, ping_all(members)).await.ok();
            sleep(DRAIN_DELAY).await;
        };
        space = match write_until(&mut records, &mut file, stopped).await? {
            RecordingSpace::Left => write_until(&mut records, &mut file, drained).await?,
            RecordingSpace::Exhausted => RecordingSpace::Exhausted,
        };
    }
    report(output, record, &file, space);
    Ok(())
}

/// Writes records to the file until `end` completes. Stops if the file is full.
async fn write_until(
    records: &mut (impl Stream<Item = Result<PluginRecords>> + Unpin),
    file: &mut RecordingWriter,
    end: impl Future,
) -> Result<RecordingSpace> {
    let mut end = pin!(end);
    loop {
        tokio::select! {
            _ = &mut end => return Ok(RecordingSpace::Left),
            Some(records) = records.next() => if file.add(&records?)? == RecordingSpace::Exhausted {
                return Ok(RecordingSpace::Exhausted);
            }
        }
    }
}

/// Waits until each member has responded once more, or is unreachable. One that stalled briefly still has records to
/// send.
async fn ping_all(members: &ClusterEndpoints) {
    for endpoint in &members.endpoints {
        if let Ok(connection) = MemberConnection::connect(members, endpoint).await {
            // A member that does not respond sends no records either.
            connection.serves().await.ok();
        }
    }
}

async fn open(members: &ClusterEndpoints, endpoint: &str, request: &PluginRecordRequest) -> Result<RecordStream> {
    let mut connection = MemberConnection::to(members, endpoint).await?;
    let records = connection.call(async |client| client.record(request.clone()).await).await;
    let records = records.with_context(|| endpoint.to_owned())?;
    Ok(RecordStream { records, _token_renewal: connection.keep_token_alive() })
}

struct RecordStream {
    records: Streaming<PluginRecords>,
    /// Keeps the stream's token alive until it is dropped.
    _token_renewal: JoinSet<()>,
}

struct MemberStream<'a> {
    members: &'a ClusterEndpoints,
    endpoint: &'a str,
    request: &'a PluginRecordRequest,
    /// `None` while the member is unreachable.
    stream: Option<RecordStream>,
}

impl MemberStream<'_> {
    async fn next(&mut self) -> Result<PluginRecords> {
        let endpoint = self.endpoint;
        loop {
            if let Some(stream) = &mut self.stream {
                match stream.records.message().await {
                    Ok(Some(records)) => return Ok(records),
                    Err(status) if is_auth_error(&status) => {
                        let again = open(self.members, endpoint, self.request).await;
                        let ended = "the recording ends early: the login is no longer valid, and a new one failed";
                        self.stream = Some(again.context(ended)?);
                        output::say(&format!(
                            "logged in again at {endpoint}; requests during the login may be missing"
                        ));
                        continue;
                    }
                    Ok(None) | Err(_) => output::say(&format!("lost the connection to {endpoint}; reconnecting")),
                }
            }
            sleep(RECONNECT_DELAY).await;
            self.stream = open(self.members, endpoint, self.request).await.ok();
            if self.stream.is_some() {
                output::say(&format!("{endpoint} is back"));
            }
        }
    }
}

/// Copies the keys that plugins may read, as of one revision. Stops if the file is full.
async fn copy_keys(
    members: &ClusterEndpoints,
    record: &RecordArgs,
    file: &mut RecordingWriter,
) -> Result<RecordingSpace> {
    if record.kv_read.is_empty() {
        return Ok(RecordingSpace::Left);
    }
    let mut store = KvClient::new(MemberConnection::open(members).await?.service).max_decoding_message_size(usize::MAX);
    let mut revision = 0;
    for prefix in &record.kv_read {
        // Keys are never empty. The smallest is a zero byte.
        let mut key = if prefix.is_empty() { vec![0] } else { prefix.to_vec() };
        loop {
            let range_end = prefix_end(prefix).into();
            let request = RangeRequest { key: key.into(), range_end, limit: PAGE_KEYS, revision, ..Default::default() };
            let found = store.range(request).await.map_err(|status| unread_keys_error(&status, record))?.into_inner();
            if revision == 0 {
                revision = found.header.unwrap_or_default().revision;
            }
            let Some(last) = found.kvs.last() else { break };
            // The next possible key is this one plus a zero byte.
            key = [&last.key[..], &[0]].concat();
            let to_record = |kv: kuorum_proto::mvccpb::KeyValue| {
                let key = PluginRecordedKey { key: kv.key, value: kv.value, mod_revision: kv.mod_revision };
                PluginRecord { what: Some(What::Key(key)) }
            };
            let records = found.kvs.into_iter().map(to_record).collect();
            if file.add(&PluginRecords { records, left_out: 0 })? == RecordingSpace::Exhausted {
                return Ok(RecordingSpace::Exhausted);
            }
            if !found.more {
                break;
            }
        }
    }
    Ok(RecordingSpace::Left)
}

/// Returns the error for a failed read of the keys of `--kv-read`. The file exists by then, and is never overwritten.
fn unread_keys_error(status: &Status, record: &RecordArgs) -> anyhow::Error {
    let step = if status.code() == Code::OutOfRange {
        "the cluster compacted its history during the read, so run the command again with another --out, and with a \
         narrower --kv-read if this recurs"
    } else {
        "give another --out when you run the command again"
    };
    let path = record.out.display();
    anyhow!("the keys of --kv-read can't be read: {status}. No request was recorded in {path}; {step}")
}

fn report(output: OutputFormat, record: &RecordArgs, file: &RecordingWriter, space: RecordingSpace) {
    let counts = &file.counts;
    let left_out = file.counts.left_out;
    let path = record.out.display();
    match output {
        OutputFormat::Json => output::json(&json!({
            "file": record.out,
            "bytes": file.bytes,
            "requests": counts.requests,
            "questions": counts.inputs,
            "keys": counts.keys,
            "left_out": counts.left_out,
            "is_full": space == RecordingSpace::Exhausted,
        })),
        OutputFormat::Table => output::line(&format!("{path}: {} requests, {} bytes", counts.requests, file.bytes)),
    }
    if space == RecordingSpace::Exhausted {
        output::say(&format!("{path} has reached --max-bytes, so the recording stopped early"));
    }
    if left_out > 0 {
        output::say(&format!("{left_out} requests are missing, because they came faster than they could be sent"));
    }
}
