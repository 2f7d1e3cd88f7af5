//! Clients that stop reading halfway. Compaction and defragmentation must not wait for them, nor take their data away.

use std::time::Duration;

use bytes::Bytes;
use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::client::Client;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::http1::Answer;
use kuorum_tests::member::Member;
use kuorum_tests::random::Random;
use kuorum_tests::small_disk::SmallDisk;
use kuorum_tests::subject::Subject;
use kuorum_tests::{kv, raw};
use prost::Message as _;
use tonic::transport::Endpoint;
use tonic::{Code, Status, Streaming};

/// Together the values are too large for a response that is built in memory.
const VALUES: usize = 48;
const VALUE_BYTES: usize = 512 << 10;
/// A stalled snapshot keeps its value files until the member ends it, which is after a minute at the earliest.
const FREED_WITHIN: Duration = Duration::from_secs(180);

fn all() -> pb::RangeRequest {
    kv::range("k", "l")
}

/// Puts values that do not compress, and returns them.
async fn fill(client: &mut Client) -> Vec<Bytes> {
    let mut random = Random::new(1);
    let mut values = Vec::new();
    for number in 0..VALUES {
        let value: Bytes = random.bytes(VALUE_BYTES).into();
        let key = format!("k{number:02}").into();
        client.kv.put(pb::PutRequest { key, value: value.clone(), ..pb::PutRequest::default() }).await.unwrap();
        values.push(value);
    }
    values
}

/// Begins a call on a connection that takes only the start of the response.
async fn begin(member: &Member, method: &'static str, request: Vec<u8>) -> Streaming<Bytes> {
    let endpoint = Endpoint::from_shared(member.client_url()).unwrap().initial_stream_window_size(65_535);
    raw::ask(&endpoint.connect().await.unwrap(), method, request).await.unwrap()
}

/// A Range and a RangeStream of all keys, whose revision is chosen.
struct Lists {
    range: Streaming<Bytes>,
    stream: Streaming<Bytes>,
    first_chunk: Bytes,
}

impl Lists {
    async fn begin(member: &Member) -> Lists {
        let range = begin(member, "/etcdserverpb.KV/Range", all().encode_to_vec()).await;
        let mut stream = begin(member, "/etcdserverpb.KV/RangeStream", all().encode_to_vec()).await;
        let first_chunk = stream.message().await.unwrap().unwrap();
        Lists { range, stream, first_chunk }
    }

    /// Reads the rest, and returns the values of each.
    async fn finish(mut self) -> [Result<Vec<Bytes>, Status>; 2] {
        let values = |response: pb::RangeResponse| response.kvs.into_iter().map(|kv| kv.value).collect::<Vec<_>>();
        let range = next_message(&mut self.range).await;
        let range = range.map(|message| values(pb::RangeResponse::decode(message.unwrap()).unwrap()));
        let mut streamed = Vec::new();
        let mut next = Ok(Some(self.first_chunk));
        while let Ok(Some(chunk)) = next {
            streamed.extend(values(pb::RangeStreamResponse::decode(chunk).unwrap().range_response.unwrap()));
            next = next_message(&mut self.stream).await;
        }
        [range, next.map(|_| streamed)]
    }
}

/// The next message, or the member's own status. tonic hides that status if the response ends within a message.
async fn next_message(response: &mut Streaming<Bytes>) -> Result<Option<Bytes>, Status> {
    let failure = match response.message().await {
        Ok(message) => return Ok(message),
        Err(failure) => failure,
    };
    let trailers = response.trailers().await?;
    let sent = trailers.and_then(|trailers| Status::from_header_map(&trailers.into_headers()));
    Err(sent.unwrap_or(failure))
}

/// Deletes all keys, and removes them from the store.
async fn remove_all(client: &mut Client) {
    let delete = pb::DeleteRangeRequest { key: all().key, range_end: all().range_end, prev_kv: false };
    let revision = client.kv.delete_range(delete).await.unwrap().into_inner().header.unwrap().revision;
    client.kv.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    client.maintenance.defragment(pb::DefragmentRequest {}).await.unwrap();
}

/// Waits until the value files are gone from the disk.
async fn values_are_freed(member: &Member) {
    let mut deadline = HangDeadline::after(FREED_WITHIN);
    loop {
        let files = std::fs::read_dir(member.data_dir().join("member/store/values")).unwrap();
        let bytes: u64 = files.filter_map(|file| file.ok()?.metadata().ok()).map(|file| file.len()).sum();
        if bytes < VALUE_BYTES as u64 {
            return;
        }
        deadline.observe(-i128::from(bytes));
        assert!(!deadline.has_passed(), "{bytes} bytes stay in value files");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn stalled_clients_hold_up_no_maintenance_and_get_their_whole_lists() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    let mut client = member.client();
    let values = fill(&mut client).await;
    let lists = Lists::begin(&member).await;
    let mut snapshot = begin(&member, "/etcdserverpb.Maintenance/Snapshot", Vec::new()).await;
    snapshot.message().await.unwrap();
    let key = all().key;
    let range_end = all().range_end;
    let history = pb::WatchCreateRequest { key, range_end, start_revision: 1, ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(history));
    let watch = pb::WatchRequest { request_union }.encode_to_vec();
    let _watch = begin(&member, "/etcdserverpb.Watch/Watch", watch).await;

    remove_all(&mut client).await;
    for list in lists.finish().await {
        assert!(list.unwrap() == values, "the list has other values");
    }
    values_are_freed(&member).await;
}

#[tokio::test]
#[ignore = "needs the right to mount"]
async fn stalled_lists_give_way_when_the_disk_fills_up() {
    let mut member = Member::new(&Subject::kuorum(), &[]);
    let disk = SmallDisk::mount(member.home().join("disk"), 512);
    member.set_data_dir(disk.path().join("data"));
    let mut client = member.start_ready().await;
    fill(&mut client).await;
    let lists = Lists::begin(&member).await;
    let mut websocket = Answer::websocket(member.client_port, "/v3/kv/range");
    websocket.send(r#"{"key":"aw==","range_end":"bA=="}"#);
    websocket.wait_for_bytes();
    remove_all(&mut client).await;

    disk.fill(64 << 20);
    values_are_freed(&member).await;
    assert!(websocket.receive_frames().is_none(), "a part of the list came as a whole message");
    assert_eq!(websocket.close_code, Some(1011));
    for list in lists.finish().await {
        let refusal = list.map(drop).unwrap_err();
        assert_eq!(refusal.code(), Code::ResourceExhausted, "{refusal}");
        assert!(refusal.message().contains("low on disk space"), "{refusal}");
    }
    member.kill();
}
