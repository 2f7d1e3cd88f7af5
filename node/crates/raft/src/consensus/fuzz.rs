//! Fuzzes the payloads of peer frames that carry Raft messages and proposals.

use kuorum_state::cluster::{MemberChange, MemberId};
use kuorum_wal::EntryKind;
use raft::eraftpb::{Entry, Message, MessageType};

use super::proposals::ProposalPayload;
use super::wire;
use crate::transport::frame::FrameKind;

fn encoded(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    write(&mut out);
    out
}

pub fn payloads() -> Vec<(FrameKind, Vec<u8>)> {
    let message = |kind, entries: std::ops::Range<u64>| {
        let mut message = Message { to: 1, from: 2, term: 3, index: 4, context: "read".into(), ..Message::default() };
        message.set_msg_type(kind);
        entries
            .for_each(|index| message.entries.push(Entry { term: 3, index, data: "entry".into(), ..Entry::default() }));
        (FrameKind::Message, encoded(|out| wire::encode(&message, out)))
    };
    let change = MemberChange::Update { id: MemberId(7), peer_urls: vec!["http://a:1".to_owned()] };
    let forwarded = [
        ProposalPayload { request_id: 1, kind: EntryKind::Normal, data: "command".into() },
        ProposalPayload { request_id: 2, kind: EntryKind::ConfChange, data: change.encode(2) },
    ];
    let placement = wire::decode_placement(&[0; 25]).expect("a position, and one request id");
    vec![
        message(MessageType::MsgAppend, 5..7),
        message(MessageType::MsgReadIndex, 0..1),
        message(MessageType::MsgHeartbeat, 0..0),
        (FrameKind::Forward, encoded(|out| wire::encode_forward(&forwarded, out))),
        (FrameKind::Placed, encoded(|out| wire::encode_placement(&placement, out))),
    ]
}

/// Every decoded payload survives a round trip.
pub fn check(kind: FrameKind, payload: &[u8]) -> bool {
    let checked = match kind {
        FrameKind::Message => wire::decode(payload).map(|message| {
            assert_eq!(encoded(|out| wire::encode(&message, out)), payload);
            assert_eq!(wire::encoded_len(&message), payload.len());
        }),
        FrameKind::Forward => wire::decode_forward(payload).map(|entries| {
            assert_eq!(wire::decode_forward(&encoded(|out| wire::encode_forward(&entries, out))), Ok(entries));
        }),
        FrameKind::Placed => wire::decode_placement(payload).map(|placement| {
            assert_eq!(wire::decode_placement(&encoded(|out| wire::encode_placement(&placement, out))), Ok(placement));
        }),
        _ => Err("of another module"),
    };
    checked.is_ok()
}
