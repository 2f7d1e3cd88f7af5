//! Messages that no client library would write. Kuorum must read the bytes like etcd.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::Duration;

use bytes::Bytes;
use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::client::Client;
use kuorum_tests::http2::{Said, Wire};
use kuorum_tests::member::Member;
use kuorum_tests::random::{Random, seed};
use kuorum_tests::raw;
use kuorum_tests::subject::Subject;
use prost::Message;

const MESSAGES: usize = 400;

/// Encodes a field with its number, its wire type and some value.
fn field(random: &mut Random, number: u64, wire_type: u64, within: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    prost::encoding::encode_varint(number << 3 | wire_type, &mut bytes);
    match wire_type {
        0 => bytes.push(u8::try_from(random.below(3)).unwrap()),
        1 => bytes.extend([0; 8]),
        5 => bytes.extend([0; 4]),
        3 => {
            bytes.extend(field(random, 1, 0, 0));
            prost::encoding::encode_varint(number << 3 | 4, &mut bytes);
        }
        _ => {
            let content = match within {
                0 => random.pick(&[&b"a"[..], b"b", b"k", b""]).to_vec(),
                within => message(random, within - 1),
            };
            bytes.push(u8::try_from(content.len()).unwrap());
            bytes.extend(content);
        }
    }
    bytes
}

/// Makes a message with a few fields. The methods below know most of the fields, but half of these have a wrong wire
/// type. `depth` is the number of levels of inner messages.
fn message(random: &mut Random, depth: usize) -> Vec<u8> {
    let fields = random.between(1, 3);
    let mut bytes = Vec::new();
    for _ in 0..fields {
        let number = random.between(1, 5);
        let wire_type = *random.pick(&[2, 2, 2, 0, 0, 1, 3, 5]);
        let added = field(random, number, wire_type, depth);
        if bytes.len() + added.len() < 30 {
            bytes.extend(added);
        }
    }
    bytes
}

/// The answer of a server, without its own ids.
async fn answered(client: &Client, method: &'static str, message: Bytes) -> String {
    fn shown<A: Message + Default + std::fmt::Debug>(answer: &Bytes) -> String {
        let shown = format!("{:?}", A::decode(&answer[..]).unwrap());
        // The header is the first field. Its ids are hidden, and its revision stays.
        let revision = shown.split_once("revision: ").map_or("", |(_, rest)| rest.split(',').next().unwrap());
        format!("{revision} {}", shown.split_once("})").map_or("", |(_, rest)| rest))
    }
    match raw::call(&client.channel, method, message).await {
        Ok(answer) if method.ends_with("Range") => shown::<pb::RangeResponse>(&answer),
        Ok(answer) if method.ends_with("Put") => shown::<pb::PutResponse>(&answer),
        Ok(answer) => shown::<pb::TxnResponse>(&answer),
        // Go's error texts have one of two kinds of blanks. Every build chooses anew.
        Err(status) => format!("{:?} {}", status.code(), status.message().replace('\u{a0}', " ")),
    }
}

/// A known field with a wrong wire type is skipped, and a field that comes twice is merged.
#[tokio::test]
#[ignore = "needs etcd"]
async fn odd_messages_mean_what_they_mean_to_etcd() {
    let members =
        [Subject::kuorum(), Subject::etcd()].map(|subject| async move { Member::started(&subject, &[]).await });
    let members = futures::future::join_all(members).await;
    let clients = [0, 1].map(|number| Client::new(&members[number].endpoint()));
    let mut random = Random::new(seed("odd_messages_mean_what_they_mean_to_etcd"));
    let chosen: [(&str, &[u8]); 5] = [
        ("/etcdserverpb.KV/Put", b"\x08\x05\x0a\x01k\x12\x01v"),
        ("/etcdserverpb.KV/Range", b"\x0a\x01k\x1a\x01x\x22\x01x"),
        // One operation comes in two parts, and in the other one a second request replaces the first.
        ("/etcdserverpb.KV/Txn", b"\x12\x0a\x12\x03\x0a\x01t\x12\x03\x12\x01v"),
        ("/etcdserverpb.KV/Txn", b"\x12\x0f\x12\x03\x0a\x01x\x0a\x03\x0a\x01t\x12\x03\x0a\x01u"),
        ("/etcdserverpb.KV/Range", b"\x0a\x01a\x12\x01z"),
    ];
    let chosen = chosen.map(|(method, bytes)| (method, bytes.to_vec())).into_iter();
    let drawn = std::iter::repeat_with(|| {
        let method = *random.pick(&["/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range", "/etcdserverpb.KV/Txn"]);
        let depth = if method.ends_with("Txn") { 2 } else { 0 };
        (method, message(&mut random, depth))
    });
    let mut answers = 0;
    for (method, bytes) in chosen.chain(drawn.take(MESSAGES)) {
        let bytes = Bytes::from(bytes);
        let ours = answered(&clients[0], method, bytes.clone()).await;
        assert_eq!(ours, answered(&clients[1], method, bytes.clone()).await, "{method} {bytes:x?}");
        answers += usize::from(ours.starts_with(char::is_numeric));
    }
    assert!(answers > MESSAGES / 10, "nearly all were refused: {answers}");
}

/// Go's clientv3 3.5.0 sends an invalid server name.
#[tokio::test]
#[ignore = "needs etcd"]
async fn a_client_may_call_its_server_anything() {
    for subject in [Subject::kuorum(), Subject::etcd()] {
        let member = Member::started(&subject, &[]).await;
        let mut socket = TcpStream::connect(member.endpoint()).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let mut wire = Wire::new("#initially=[127.0.0.1:2379]");
        for _ in 0..3 {
            wire.call("/etcdserverpb.KV/Put", b"\x0a\x01k\x12\x01v", true);
            let mut messages = None;
            while messages.is_none() {
                socket.write_all(&std::mem::take(&mut wire.out)).unwrap();
                let mut bytes = [0; 4_096];
                let count = kuorum_tests::socket::read(&socket, &mut bytes).unwrap();
                assert!(count > 0, "{}: the connection was closed", subject.name);
                wire.input.extend_from_slice(&bytes[..count]);
                let heard = wire.hear(|said| {
                    if let Said::End { messages: count, .. } = said {
                        messages = Some(count);
                    }
                });
                heard.unwrap_or_else(|error| panic!("{}: {error}", subject.name));
            }
            assert_eq!(messages, Some(1), "{}", subject.name);
        }
    }
}
