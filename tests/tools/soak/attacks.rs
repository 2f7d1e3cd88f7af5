//! Attacks by hostile, broken and careless clients. Each one goes on until its deadline and then hangs up.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use bytes::Bytes;
use kuorum_proto::etcdserverpb as pb;
use kuorum_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kuorum_proto::etcdserverpb::request_op::Request;
use kuorum_proto::etcdserverpb::watch_request::RequestUnion;
use kuorum_proto::kuorum::v1 as plugins;
use kuorum_tests::client::Client;
use kuorum_tests::clock::Deadline;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::http2::{Said, Wire};
use kuorum_tests::{block_on, kv};
use prost::Message;
use tokio_stream::wrappers::ReceiverStream;

const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const HASH: &str = "/etcdserverpb.Maintenance/HashKV";
const UPLOAD: &str = "/kuorum.v1.Plugins/Upload";
/// The content of the store. It has 100,000 small keys, and 500 MB in large values.
const SMALL: &str = "small/";
const SMALL_KEYS: usize = 100_000;
const LARGE: &str = "large/";
const LARGE_KEYS: usize = 500;
const LARGE_BYTES: usize = 1_000_000;
/// The number of keys in one transaction while the store is filled.
const FILL_OPERATIONS: usize = 100;
/// The first bytes of a connection between members.
const PEER_MAGIC: &[u8] = b"kuorum\0\x01";
const POLL: Duration = Duration::from_millis(50);

pub(crate) struct Attack {
    pub(crate) name: &'static str,
    pub(crate) run: fn(&Ground, Deadline),
}

pub(crate) const ALL: [Attack; 14] = [
    Attack { name: "writes that read the whole store", run: reading_writes },
    Attack { name: "compares over all keys", run: wide_compares },
    Attack { name: "progress requests in masses", run: progress_flood },
    Attack { name: "watches that nobody reads", run: unread_watches },
    Attack { name: "ranges of 500 MB that nobody reads", run: unread_ranges },
    Attack { name: "filtered reads of large values", run: filtered_reads },
    Attack { name: "reads of many keys and hashes", run: long_scans },
    Attack { name: "idle connections", run: idle_connections },
    Attack { name: "half greetings on the peer port", run: half_greetings },
    Attack { name: "nonsense on the peer port", run: peer_nonsense },
    Attack { name: "100,000 leases renewed at once", run: many_leases },
    Attack { name: "uploads that trickle", run: trickling_uploads },
    Attack { name: "streams opened and reset", run: opened_and_reset },
    Attack { name: "wide deletes with previous values", run: wide_deletes },
];

/// The targets of an attack.
pub(crate) struct Ground {
    clients: Vec<String>,
    peers: Vec<String>,
}

impl Ground {
    /// Fills the store.
    pub(crate) fn prepare(cluster: &Cluster) -> Result<Ground, String> {
        let clients: Vec<String> = cluster.members.iter().map(|member| member.endpoint()).collect();
        let peers = cluster.members.iter().map(|member| format!("127.0.0.1:{}", member.peer_port)).collect();
        let endpoint = clients[0].clone();
        block_on(async move {
            let client = Client::new(&endpoint);
            fill(&client, SMALL, SMALL_KEYS, 100).await?;
            fill(&client, LARGE, LARGE_KEYS, LARGE_BYTES).await
        })?;
        Ok(Ground { clients, peers })
    }

    /// The endpoint of a member. The members take turns.
    fn client(&self, number: usize) -> &str {
        &self.clients[number % self.clients.len()]
    }
}

async fn fill(client: &Client, prefix: &str, keys: usize, value_bytes: usize) -> Result<(), String> {
    let operations_max = if value_bytes < 10_000 { FILL_OPERATIONS } else { 1 };
    let value = Bytes::from(vec![b'v'; value_bytes]);
    for first in (0..keys).step_by(operations_max) {
        let put = |number| kv::put(format!("{prefix}{number:06}"), value.clone());
        let success = (first..keys.min(first + operations_max)).map(|n| kv::op(Request::RequestPut(put(n))));
        let txn = pb::TxnRequest { success: success.collect(), ..Default::default() };
        client.kv.clone().txn(txn).await.map_err(|status| format!("the store can't be filled: {status}"))?;
    }
    Ok(())
}

fn all_of(prefix: &str) -> pb::RangeRequest {
    let range_end = format!("{}0", &prefix[..prefix.len() - 1]).into();
    pb::RangeRequest { key: prefix.to_owned().into(), range_end, ..Default::default() }
}

/// A client that speaks HTTP/2 by hand. It reads only when told to.
struct Hostile {
    socket: TcpStream,
    wire: Wire,
}

impl Hostile {
    /// Opens a connection. `None` when the member takes no more connections, which is its right.
    fn connect(endpoint: &str) -> Option<Hostile> {
        let socket = connect(endpoint)?;
        Some(Hostile { socket, wire: Wire::new(endpoint) })
    }

    fn call(&mut self, path: &'static str, message: &impl Message) -> u32 {
        let stream = self.wire.call(path, &message.encode_to_vec(), true);
        self.flush();
        stream
    }

    /// Sends the waiting bytes. Ignores errors, because a member may hang up on any client.
    fn flush(&mut self) {
        let out = std::mem::take(&mut self.wire.out);
        self.socket.write_all(&out).ok();
    }

    /// Reads the available bytes for a moment, and answers pings and settings. Returns the number of ended calls.
    fn hear(&mut self) -> Result<usize, String> {
        let mut buffer = [0; 1 << 16];
        let mut ended = 0;
        while let Ok(count) = self.socket.read(&mut buffer) {
            if count == 0 {
                return Err("the member hung up".into());
            }
            self.wire.input.extend_from_slice(&buffer[..count]);
            self.wire.hear(|said| ended += usize::from(matches!(said, Said::End { .. })))?;
            self.flush();
        }
        Ok(ended)
    }
}

fn connect(endpoint: &str) -> Option<TcpStream> {
    let address = endpoint.parse().expect("host:port is an address");
    let socket = TcpStream::connect_timeout(&address, Duration::from_secs(2)).ok()?;
    socket.set_read_timeout(Some(POLL)).ok()?;
    socket.set_write_timeout(Some(Duration::from_secs(5))).ok()?;
    Some(socket)
}

/// Repeats a call on each connection, always after the last answer.
fn repeat(ground: &Ground, until: Deadline, connections: usize, path: &'static str, message: &impl Message) {
    let mut clients: Vec<Hostile> = (0..connections).filter_map(|n| Hostile::connect(ground.client(n))).collect();
    for client in &mut clients {
        client.call(path, message);
    }
    while !until.has_passed() {
        clients.retain_mut(|client| match client.hear() {
            Ok(ended) => {
                for _ in 0..ended {
                    client.call(path, message);
                }
                true
            }
            Err(_) => false,
        });
        std::thread::sleep(POLL);
    }
}

fn hold(until: Deadline) {
    std::thread::sleep(until.left());
}

fn reading_writes(ground: &Ground, until: Deadline) {
    let put = kv::put("attack", "x");
    let ranges = (0..100).map(|_| kv::op(Request::RequestRange(all_of(LARGE))));
    let success = ranges.chain([kv::op(Request::RequestPut(put))]).collect();
    repeat(ground, until, 2, TXN, &pb::TxnRequest { success, ..Default::default() });
}

fn wide_compares(ground: &Ground, until: Deadline) {
    let compare = |number: i64| pb::Compare {
        result: CompareResult::Greater.into(),
        target: CompareTarget::Mod.into(),
        key: SMALL.into(),
        range_end: "small0".into(),
        target_union: Some(TargetUnion::ModRevision(-number)),
    };
    let put = kv::put("attack", "x");
    let txn = pb::TxnRequest {
        compare: (1..=120).map(compare).collect(),
        success: vec![kv::op(Request::RequestPut(put))],
        ..Default::default()
    };
    repeat(ground, until, 2, TXN, &txn);
}

fn watch_request(request: RequestUnion) -> Vec<u8> {
    pb::WatchRequest { request_union: Some(request) }.encode_to_vec()
}

fn progress_flood(ground: &Ground, until: Deadline) {
    let create = watch_request(RequestUnion::CreateRequest(kv::watch("w", "")));
    let progress = watch_request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    for number in 0.. {
        let Some(mut client) = Hostile::connect(ground.client(number)) else { return };
        let stream = client.wire.call(WATCH, &create, false);
        for _ in 0..50_000 {
            client.wire.send(stream, &create, false);
        }
        for _ in 0..100_000 {
            client.wire.send(stream, &progress, false);
        }
        client.flush();
        for _ in 0..20 {
            if until.has_passed() || client.hear().is_err() {
                break;
            }
        }
        if until.has_passed() {
            return;
        }
    }
}

/// Opens streams that nobody reads, and puts values of 10 KB. The pace leaves the disk time, so that only the streams can
/// hold others up.
fn unread_watches(ground: &Ground, until: Deadline) {
    let request = pb::WatchCreateRequest { prev_kv: true, ..kv::watch("noise/", "noise0") };
    let request = watch_request(RequestUnion::CreateRequest(request));
    let mut clients: Vec<Hostile> = (0..60).filter_map(|n| Hostile::connect(ground.client(n))).collect();
    for client in &mut clients {
        for _ in 0..20 {
            client.wire.call(WATCH, &request, false);
        }
        client.flush();
    }
    let endpoint = ground.client(0).to_owned();
    block_on(async {
        let mut kv = Client::new(&endpoint).kv;
        let mut pace = tokio::time::interval(Duration::from_millis(10));
        for number in 0.. {
            pace.tick().await;
            if until.has_passed() {
                break;
            }
            let key = format!("noise/{}", number % 50).into();
            let put = pb::PutRequest { key, value: vec![b'n'; 10_000].into(), ..Default::default() };
            // The put only makes noise for the watches, so a refusal does not matter.
            kv.put(put).await.ok();
        }
    });
}

fn unread_ranges(ground: &Ground, until: Deadline) {
    let mut clients: Vec<Hostile> = (0..200).filter_map(|n| Hostile::connect(ground.client(n))).collect();
    for client in &mut clients {
        client.call(RANGE, &pb::RangeRequest { serializable: true, ..all_of(LARGE) });
    }
    hold(until);
}

fn filtered_reads(ground: &Ground, until: Deadline) {
    let sorted = pb::RangeRequest {
        sort_order: pb::range_request::SortOrder::Descend.into(),
        sort_target: pb::range_request::SortTarget::Value.into(),
        limit: 1,
        min_mod_revision: 1,
        keys_only: true,
        ..all_of(LARGE)
    };
    repeat(ground, until, 40, RANGE, &sorted);
}

fn long_scans(ground: &Ground, until: Deadline) {
    std::thread::scope(|scope| {
        scope.spawn(|| repeat(ground, until, 30, HASH, &pb::HashKvRequest::default()));
        scope.spawn(|| repeat(ground, until, 10, RANGE, &all_of(SMALL)));
    });
}

fn idle_connections(ground: &Ground, until: Deadline) {
    let idle: Vec<TcpStream> = (0..3_000).map_while(|n| connect(ground.client(n))).collect();
    hold(until);
    drop(idle);
}

fn half_greetings(ground: &Ground, until: Deadline) {
    let half = |number: usize| {
        let mut socket = connect(&ground.peers[number % ground.peers.len()])?;
        socket.write_all(&PEER_MAGIC[..3]).ok()?;
        Some(socket)
    };
    let held: Vec<TcpStream> = (0..3_000).map_while(half).collect();
    hold(until);
    drop(held);
}

fn peer_nonsense(ground: &Ground, until: Deadline) {
    for number in 0_usize.. {
        if until.has_passed() {
            return;
        }
        let Some(mut socket) = connect(&ground.peers[number % ground.peers.len()]) else { continue };
        let nonsense: Vec<u8> =
            (0..64).map(|place: usize| (number.wrapping_mul(31) + place * 7).to_le_bytes()[0]).collect();
        // The frame claims any length, and its type may or may not exist.
        let length = [0_u32, 37, 64, 1 << 20, u32::MAX][number % 5];
        let said = [PEER_MAGIC, &length.to_le_bytes(), &nonsense].concat();
        socket.write_all(&said).ok();
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Renews all leases of one client at once, through a member that may not lead.
fn many_leases(ground: &Ground, until: Deadline) {
    let endpoint = ground.client(1).to_owned();
    block_on(async {
        let client = Client::new(&endpoint);
        let grant = |id| {
            let mut lease = client.lease.clone();
            async move { lease.lease_grant(pb::LeaseGrantRequest { ttl: 60, id }).await.is_ok() }
        };
        // The leases stay from one round to the next, so later most grants are refused.
        for first in (1..=100_000).step_by(500) {
            futures::future::join_all((first..first + 500).map(grant)).await;
        }
        let (requests, receiver) = tokio::sync::mpsc::channel(1_000);
        let Ok(answers) = client.lease.clone().lease_keep_alive(ReceiverStream::new(receiver)).await else { return };
        let mut answers = answers.into_inner();
        let ask = async {
            while !until.has_passed() {
                for id in 1..=100_000 {
                    if requests.send(pb::LeaseKeepAliveRequest { id }).await.is_err() {
                        return;
                    }
                }
            }
        };
        let hear = async {
            while !until.has_passed() {
                let heard = tokio::time::timeout(until.left(), answers.message()).await;
                if !matches!(heard, Ok(Ok(Some(_)))) {
                    return;
                }
            }
        };
        tokio::select! { () = ask => {}, () = hear => {} }
    });
}

fn trickling_uploads(ground: &Ground, until: Deadline) {
    let begin = plugins::PluginUploadBegin { sha256: vec![7; 32].into(), component_bytes: 100_000, content: None };
    let begin = plugins::PluginUploadRequest { part: Some(plugins::plugin_upload_request::Part::Begin(begin)) };
    let mut clients: Vec<Hostile> = (0..60).filter_map(|n| Hostile::connect(ground.client(n))).collect();
    for client in &mut clients {
        client.wire.call(UPLOAD, &begin.encode_to_vec(), false);
        client.flush();
    }
    hold(until);
}

fn opened_and_reset(ground: &Ground, until: Deadline) {
    let request = watch_request(RequestUnion::CreateRequest(kv::watch("w", "")));
    for number in 0.. {
        let Some(mut client) = Hostile::connect(ground.client(number)) else { continue };
        for _ in 0..1_000 {
            client.wire.call(WATCH, &request, false);
        }
        client.flush();
        if until.has_passed() {
            return;
        }
    }
}

fn wide_deletes(ground: &Ground, until: Deadline) {
    let all = pb::DeleteRangeRequest { key: SMALL.into(), range_end: "small0".into(), prev_kv: true };
    let condition = pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Version.into(),
        key: "workloads/0".into(),
        target_union: Some(TargetUnion::Version(-1)),
        ..Default::default()
    };
    // The condition never holds, because the next round needs the store. The attack only makes the member examine
    // such requests.
    let txn = pb::TxnRequest {
        compare: vec![condition],
        success: vec![kv::op(Request::RequestDeleteRange(all))],
        failure: (0..100).map(|_| kv::op(Request::RequestRange(all_of(SMALL)))).collect(),
    };
    repeat(ground, until, 4, TXN, &txn);
}
