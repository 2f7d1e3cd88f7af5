//! A client with many connections gets no more turns in the read pools than a client with one.
//!
//! A greedy client keeps a read in flight on each of its connections. The tests count how many of those are answered
//! while a modest client waits for one read. With a share per connection, that is one for each connection. With a share
//! per client, it is a few for each thread of the pool.

use std::cell::Cell;
use std::net::{Ipv4Addr, SocketAddr};

use futures::future::join_all;
use hyper_util::rt::TokioIo;
use kuorum_proto::etcdserverpb::{self as pb, request_op::Request};
use kuorum_tests::certificates::{Authority, Holder, Secured};
use kuorum_tests::client::Client;
use kuorum_tests::login::{self, add_user, grant_role};
use kuorum_tests::member::{LONG_REQUEST_TIMEOUT, Member};
use kuorum_tests::random::Random;
use kuorum_tests::subject::Subject;
use kuorum_tests::{kv, raw};
use prost::Message as _;
use tokio::net::TcpSocket;
use tonic::transport::{Channel, Endpoint};

const CONNECTIONS_PER_THREAD: usize = 32;
/// Reads of the modest client. Their median counts, since a busy machine may delay any one of them.
const SAMPLES: usize = 9;
/// Too many keys for an I/O worker, and few enough for the pool `read`.
const MEDIUM_KEYS: usize = 8_192;
const KEYS_PER_TXN: usize = 128;
/// Values of 1 MiB. Too many bytes for the pool `read`.
const LONG_VALUES: u8 = 12;

/// A connection, and the token that its reads carry.
struct Reader {
    channel: Channel,
    token: Option<String>,
}

impl Reader {
    /// Reads all values, and gets a few keys.
    async fn read(&self) {
        let request = pb::RangeRequest {
            sort_target: pb::range_request::SortTarget::Value.into(),
            sort_order: pb::range_request::SortOrder::Descend.into(),
            limit: LONG_VALUES.into(),
            keys_only: true,
            ..kv::range("k/", "k0")
        };
        let call =
            raw::call_as(&self.channel, "/etcdserverpb.KV/Range", request.encode_to_vec(), self.token.as_deref());
        assert_eq!(pb::RangeResponse::decode(call.await.unwrap()).unwrap().kvs.len(), usize::from(LONG_VALUES));
    }
}

/// The greedy client's connections. A pool has a thread per core, from 2 to 16.
fn connections() -> usize {
    CONNECTIONS_PER_THREAD * kuorum_tests::process::cores().clamp(2, 16)
}

/// A connection from 127.0.0.`host`.
fn channel_from(host: u8, member: &Member) -> Channel {
    let target: SocketAddr = member.endpoint().parse().unwrap();
    let connect = move |_| async move {
        let socket = TcpSocket::new_v4()?;
        socket.bind((Ipv4Addr::new(127, 0, 0, host), 0).into())?;
        socket.set_nodelay(true)?;
        socket.connect(target).await.map(TokioIo::new)
    };
    Endpoint::from_shared(member.client_url()).unwrap().connect_with_connector_lazy(tower::service_fn(connect))
}

async fn fill_for_medium_reads(client: &Client) {
    let put =
        |number: usize| Request::RequestPut(kv::put(format!("k/{number}"), Random::new(number as u64 + 1).bytes(64)));
    let txns =
        (0..MEDIUM_KEYS).step_by(KEYS_PER_TXN).map(|first| client.commit((first..first + KEYS_PER_TXN).map(put)));
    join_all(txns).await;
}

async fn check(greedy: &[Reader], modest: &Reader) {
    // Opens the connections.
    join_all(greedy.iter().chain([modest]).map(Reader::read)).await;
    let answered = Cell::new(0);
    let flood = join_all(greedy.iter().map(async |reader| {
        loop {
            reader.read().await;
            answered.set(answered.get() + 1);
        }
    }));
    let sample = async {
        let mut passed_by = Vec::new();
        for _ in 0..SAMPLES {
            let before = answered.get();
            modest.read().await;
            passed_by.push(answered.get() - before);
        }
        passed_by
    };
    let mut passed_by = tokio::select! {
        biased;
        _ = flood => unreachable!("the flood has no end"),
        passed_by = sample => passed_by,
    };
    passed_by.sort_unstable();
    let median = passed_by[SAMPLES / 2];
    assert!(median < greedy.len() / 2, "each read waited for {passed_by:?} reads of {} connections", greedy.len());
}

#[tokio::test]
async fn an_address_has_one_share_whatever_tokens_it_makes_up() {
    let member = Member::started(&Subject::kuorum(), &[LONG_REQUEST_TIMEOUT]).await;
    fill_for_medium_reads(&member.client()).await;
    let reader = |number| Reader { channel: channel_from(2, &member), token: Some(format!("invented.{number}")) };
    let greedy: Vec<Reader> = (0..connections()).map(reader).collect();
    check(&greedy, &Reader { channel: channel_from(3, &member), token: None }).await;
}

#[tokio::test]
async fn a_user_has_one_share_for_all_its_tokens_and_addresses() {
    let member = Member::started(&Subject::kuorum(), &[LONG_REQUEST_TIMEOUT, "--bcrypt-cost=4"]).await;
    let client = member.client();
    fill_for_medium_reads(&client).await;
    let users = ["root", "ann"].into_iter().flat_map(|name| [add_user(name, "secret"), grant_role(name, "root")]);
    login::make_all(&client.channel, &Vec::from_iter(users.chain([login::enable()])), None).await;
    let log_in = async |name, host| {
        let channel = channel_from(host, &member);
        Reader { token: Some(login::log_in(&channel, name, "secret").await.unwrap()), channel }
    };
    let greedy = join_all((2..=254).cycle().take(connections()).map(|host| log_in("root", host))).await;
    check(&greedy, &log_in("ann", 2).await).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn certificates_from_one_address_have_a_share_each() {
    let mut member = Member::new(&Subject::kuorum(), &[LONG_REQUEST_TIMEOUT]);
    let authority = Authority::new(member.home(), "ca");
    let secured = Secured::by(&authority);
    let other = Secured { client: authority.sign("other", Holder::Client), ..secured.clone() };
    member.secured = Some(secured.clone());
    fill_for_medium_reads(&member.start_ready().await).await;
    let reader = |secured: &Secured| Reader { channel: secured.channel(&member.endpoint()), token: None };
    let greedy: Vec<Reader> = (0..connections()).map(|_| reader(&secured)).collect();
    check(&greedy, &reader(&other)).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn long_reads_take_turns_while_they_wait_for_memory() {
    // Each read ends up with a reservation of half of this buffer, so only one runs at a time.
    let member =
        Member::started(&Subject::kuorum(), &[LONG_REQUEST_TIMEOUT, "--max-client-buffer-bytes=64000000"]).await;
    let client = member.client();
    for number in 0..LONG_VALUES {
        let value = Random::new(u64::from(number) + 1).bytes(1 << 20);
        client.kv.clone().put(kv::put(format!("k/{number}"), value)).await.unwrap();
    }
    let reader = |host| Reader { channel: channel_from(host, &member), token: None };
    let greedy: Vec<Reader> = (0..connections()).map(|_| reader(2)).collect();
    check(&greedy, &reader(3)).await;
}
