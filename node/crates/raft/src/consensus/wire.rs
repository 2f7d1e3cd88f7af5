//! The encoding of Raft messages, forwarded proposals and their placements.
//!
//! The format is Kuorum's own. raft-rs could write protobuf, but through protobuf 2.x, whose decoder must never see
//! bytes from a network (RUSTSEC-2024-0437). All numbers are little-endian and of fixed width:
//!
//! ```text
//! message  kind u8, flags u8 (1: reject), to, from, term, log_term, index, commit, commit_term, request_snapshot,
//!          reject_hint, priority: u64 each, context: u16 and that many bytes, entries: u32 and that many
//! entry    kind u8, term u64, index u64, data: u32 and that many bytes
//! forward  for each command: request id u64, kind u8 (0 normal, 1 ConfChange), data: u32 and that many bytes
//! placed   outcome u8 (0 appended, 1 not the leader, 2 too many requests, 3 another ConfChange is pending),
//!          index u64, term u64, request ids: u64 each
//! ```
//!
//! [`decode`] trusts nothing. A message that it returns is of a type that peers may send, and its entries follow each
//! other and the message's index. The driver makes the checks that need the receiver's own log.

use bytes::{Buf, BufMut, Bytes};
use kuorum_state::cluster::MemberChange;
use kuorum_wal::{EntryKind, Index, Term};
use raft::eraftpb::{Entry, EntryType, Message, MessageType};

use crate::consensus::proposals::{Declined, EntryPosition, Placement, ProposalPayload};

/// The position that is encoded for declined proposals.
const NO_POSITION: EntryPosition = EntryPosition { index: Index::new(0), term: Term::new(0) };
const REJECT: u8 = 1;
/// Bytes of a message without context and entries.
const HEADER_BYTES: usize = 2 + 10 * 8;
/// Bytes of an entry without its data.
const ENTRY_HEADER_BYTES: usize = 1 + 2 * 8 + 4;

/// The message types that peers may send. The others are local, and raft-rs would treat them as this member's own.
const KINDS: [(MessageType, u8); 11] = [
    (MessageType::MsgAppend, 1),
    (MessageType::MsgAppendResponse, 2),
    (MessageType::MsgRequestVote, 3),
    (MessageType::MsgRequestVoteResponse, 4),
    (MessageType::MsgHeartbeat, 6),
    (MessageType::MsgHeartbeatResponse, 7),
    (MessageType::MsgTimeoutNow, 8),
    (MessageType::MsgReadIndex, 9),
    (MessageType::MsgReadIndexResp, 10),
    (MessageType::MsgRequestPreVote, 11),
    (MessageType::MsgRequestPreVoteResponse, 12),
];

/// Whether the message overtakes long appends. Delaying it could cost an election or a read.
pub(crate) fn is_urgent(kind: MessageType) -> bool {
    !matches!(kind, MessageType::MsgAppend | MessageType::MsgAppendResponse | MessageType::MsgSnapshot)
}

/// Bytes that [`encode`] adds.
pub(crate) fn encoded_len(message: &Message) -> usize {
    let entries: usize = message.entries.iter().map(|entry| ENTRY_HEADER_BYTES + entry.data.len()).sum();
    HEADER_BYTES + 2 + message.context.len() + 4 + entries
}

/// Appends the message to `out`.
///
/// # Panics
/// When the message is of a local type.
pub(crate) fn encode(message: &Message, out: &mut Vec<u8>) {
    let kind = KINDS.iter().find(|(kind, _)| *kind == message.get_msg_type());
    let (_, code) = kind.expect("raft sends only kinds that belong on a wire");
    out.reserve(encoded_len(message));
    out.put_u8(*code);
    out.put_u8(if message.reject { REJECT } else { 0 });
    for number in [
        message.to,
        message.from,
        message.term,
        message.log_term,
        message.index,
        message.commit,
        message.commit_term,
        message.request_snapshot,
        message.reject_hint,
        message.priority.cast_unsigned(),
    ] {
        out.put_u64_le(number);
    }
    out.put_u16_le(u16::try_from(message.context.len()).expect("a context is a few numbers"));
    out.put_slice(&message.context);
    out.put_u32_le(u32::try_from(message.entries.len()).expect("an append holds far fewer entries"));
    for entry in &message.entries {
        out.put_u8(match entry.get_entry_type() {
            EntryType::EntryNormal => 0,
            EntryType::EntryConfChange => 1,
            EntryType::EntryConfChangeV2 => 2,
        });
        out.put_u64_le(entry.term);
        out.put_u64_le(entry.index);
        out.put_u32_le(u32::try_from(entry.data.len()).expect("admission bounds an entry far below"));
        out.put_slice(&entry.data);
    }
}

/// Reads one message that fills `bytes`. Data is copied out: a slice would keep the whole network buffer alive.
///
/// # Errors
/// What is wrong with it, in a few words.
pub(crate) fn decode(mut bytes: &[u8]) -> Result<Message, &'static str> {
    let bytes = &mut bytes;
    if bytes.remaining() < HEADER_BYTES + 2 {
        return Err("the frame is truncated");
    }
    let mut message = Message::default();
    let code = bytes.get_u8();
    let (kind, _) = KINDS.iter().find(|(_, known)| *known == code).ok_or("the kind is unknown")?;
    message.set_msg_type(*kind);
    message.reject = match bytes.get_u8() {
        0 => false,
        REJECT => true,
        _ => return Err("a flag is unknown"),
    };
    for field in [
        &mut message.to,
        &mut message.from,
        &mut message.term,
        &mut message.log_term,
        &mut message.index,
        &mut message.commit,
        &mut message.commit_term,
        &mut message.request_snapshot,
        &mut message.reject_hint,
    ] {
        *field = bytes.get_u64_le();
    }
    message.priority = bytes.get_i64_le();
    let context_bytes = usize::from(bytes.get_u16_le());
    if bytes.remaining() < context_bytes + 4 {
        return Err("the frame is truncated");
    }
    message.context = Bytes::copy_from_slice(&bytes[..context_bytes]);
    bytes.advance(context_bytes);
    let count = bytes.get_u32_le();
    for _ in 0..count {
        message.entries.push(entry(bytes)?);
    }
    if bytes.has_remaining() {
        return Err("the frame has trailing bytes");
    }
    check(&message)?;
    Ok(message)
}

fn entry(bytes: &mut &[u8]) -> Result<Entry, &'static str> {
    if bytes.remaining() < ENTRY_HEADER_BYTES {
        return Err("the frame is truncated");
    }
    let mut entry = Entry::default();
    entry.set_entry_type(match bytes.get_u8() {
        0 => EntryType::EntryNormal,
        1 => EntryType::EntryConfChange,
        2 => EntryType::EntryConfChangeV2,
        _ => return Err("an entry has an unknown kind"),
    });
    entry.term = bytes.get_u64_le();
    entry.index = bytes.get_u64_le();
    entry.data = decode_data(bytes)?;
    Ok(entry)
}

/// Reads a length, which the caller has checked to be there, and copies that many bytes.
fn decode_data(bytes: &mut &[u8]) -> Result<Bytes, &'static str> {
    let length = usize::try_from(bytes.get_u32_le()).unwrap_or(usize::MAX);
    bytes.split_off(..length).map(Bytes::copy_from_slice).ok_or("the frame is truncated")
}

/// Checks the facts that raft takes for granted in every message.
fn check(message: &Message) -> Result<(), &'static str> {
    let kind = message.get_msg_type();
    // raft-rs treats a message without a term as a local one.
    if message.term == 0 && kind != MessageType::MsgReadIndex {
        return Err("the term is missing");
    }
    match kind {
        MessageType::MsgAppend => {
            let (mut index, mut term) = (message.index, message.log_term);
            for entry in &message.entries {
                if Some(entry.index) != index.checked_add(1) || entry.term < term || entry.term > message.term {
                    return Err("the entries are out of order");
                }
                (index, term) = (entry.index, entry.term);
            }
            Ok(())
        }
        // A ReadIndex context travels as the data of an entry.
        MessageType::MsgReadIndex | MessageType::MsgReadIndexResp if message.entries.len() == 1 => Ok(()),
        MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => Err("the ReadIndex context is missing"),
        _ if message.entries.is_empty() => Ok(()),
        _ => Err("this kind of message must have no entries"),
    }
}

/// Appends forwarded proposals to `out`.
pub(crate) fn encode_forward(entries: &[ProposalPayload], out: &mut Vec<u8>) {
    for ProposalPayload { request_id, kind, data } in entries {
        out.put_u64_le(*request_id);
        out.put_u8(match kind {
            EntryKind::Normal => 0,
            EntryKind::ConfChange => 1,
            EntryKind::ConfChangeV2 => unreachable!("no member proposes such a change"),
        });
        out.put_u32_le(u32::try_from(data.len()).expect("admission bounds a command far below"));
        out.put_slice(data);
    }
}

/// # Errors
/// What is wrong with the bytes.
pub(crate) fn decode_forward(mut bytes: &[u8]) -> Result<Vec<ProposalPayload>, &'static str> {
    let mut entries = Vec::new();
    while bytes.has_remaining() {
        if bytes.remaining() < 8 + 1 + 4 {
            return Err("the frame is truncated");
        }
        let request_id = bytes.get_u64_le();
        let kind = match bytes.get_u8() {
            0 => EntryKind::Normal,
            1 => EntryKind::ConfChange,
            _ => return Err("the kind is unknown"),
        };
        let data = decode_data(&mut bytes)?;
        // Only a leader appends empty entries.
        if data.is_empty() {
            return Err("a command is empty");
        }
        // Decodes and re-encodes a ConfChange, because raft-rs reads it with a decoder that must see no bytes from a
        // network.
        let data = match kind {
            EntryKind::Normal => data,
            _ => MemberChange::decode(&data).map_err(|_| "a ConfChange is malformed")?.encode(request_id),
        };
        entries.push(ProposalPayload { request_id, kind, data });
    }
    Ok(entries)
}

/// Appends a leader's placement to `out`.
pub(crate) fn encode_placement(placement: &Placement, out: &mut Vec<u8>) {
    let (outcome, position) = match placement.outcome {
        Ok(position) => (0, position),
        Err(Declined::NotLeader) => (1, NO_POSITION),
        Err(Declined::TooManyRequests) => (2, NO_POSITION),
        Err(Declined::ReconfigurationPending) => (3, NO_POSITION),
    };
    out.put_u8(outcome);
    out.put_u64_le(position.index.get());
    out.put_u64_le(position.term.get());
    for request_id in &placement.request_ids {
        out.put_u64_le(*request_id);
    }
}

/// # Errors
/// What is wrong with the bytes.
pub(crate) fn decode_placement(mut bytes: &[u8]) -> Result<Placement, &'static str> {
    if bytes.remaining() < 1 + 2 * 8 || !(bytes.remaining() - 1).is_multiple_of(8) {
        return Err("the frame is truncated");
    }
    let outcome = bytes.get_u8();
    let position = EntryPosition { index: Index::new(bytes.get_u64_le()), term: Term::new(bytes.get_u64_le()) };
    let outcome = match outcome {
        0 if position.index.get() > u64::MAX / 2 => return Err("the log index is out of range"),
        0 => Ok(position),
        1 => Err(Declined::NotLeader),
        2 => Err(Declined::TooManyRequests),
        3 => Err(Declined::ReconfigurationPending),
        _ => return Err("the outcome is unknown"),
    };
    let mut request_ids = Vec::with_capacity(bytes.remaining() / 8);
    while bytes.has_remaining() {
        request_ids.push(bytes.get_u64_le());
    }
    Ok(Placement { request_ids, outcome })
}

#[cfg(test)]
mod tests {
    use kuorum_state::cluster::MemberId;

    use super::*;

    fn append() -> Message {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgAppend);
        (message.to, message.from, message.term, message.log_term, message.index) = (1, u64::MAX, 7, 5, 10);
        (message.commit, message.priority) = (9, -3);
        for (index, term, data) in [(11, 5, &b"first"[..]), (12, 7, b"")] {
            let mut entry = Entry::default();
            (entry.index, entry.term, entry.data) = (index, term, data.into());
            message.entries.push(entry);
        }
        message
    }

    fn encoded(message: &Message) -> Vec<u8> {
        let mut bytes = Vec::new();
        encode(message, &mut bytes);
        assert_eq!(bytes.len(), encoded_len(message));
        bytes
    }

    #[test]
    fn messages_round_trip() {
        assert_eq!(decode(&encoded(&append())), Ok(append()));
        let mut vote = Message::default();
        vote.set_msg_type(MessageType::MsgRequestVoteResponse);
        (vote.to, vote.from, vote.term, vote.reject, vote.reject_hint) = (2, 3, 4, true, 5);
        vote.context = b"CampaignTransfer"[..].into();
        assert_eq!(decode(&encoded(&vote)), Ok(vote));
    }

    #[test]
    fn a_truncated_message_is_refused() {
        let bytes = encoded(&append());
        for length in 0..bytes.len() {
            assert_eq!(decode(&bytes[..length]), Err("the frame is truncated"), "at {length}");
        }
        assert_eq!(decode(&[&bytes[..], b"x"].concat()), Err("the frame has trailing bytes"));
    }

    #[test]
    fn messages_that_would_panic_raft_are_refused() {
        let refused = |change: &dyn Fn(&mut Message)| {
            let mut message = append();
            change(&mut message);
            decode(&encoded(&message)).unwrap_err()
        };
        assert_eq!(refused(&|message| message.term = 0), "the term is missing");
        let apart = "the entries are out of order";
        assert_eq!(refused(&|message| message.index = 9), apart);
        assert_eq!(refused(&|message| message.index = u64::MAX), apart);
        assert_eq!(refused(&|message| message.entries[1].term = 4), apart);
        assert_eq!(refused(&|message| message.entries[1].term = 8), apart);
        let useless = "this kind of message must have no entries";
        assert_eq!(refused(&|message| message.set_msg_type(MessageType::MsgHeartbeat)), useless);
        let no_context = "the ReadIndex context is missing";
        assert_eq!(refused(&|message| message.set_msg_type(MessageType::MsgReadIndexResp)), no_context);
    }

    #[test]
    fn bytes_that_mean_nothing_are_refused() {
        let mut bytes = encoded(&append());
        for (position, value, text) in
            [(0, 0, "the kind is unknown"), (0, 99, "the kind is unknown"), (1, 2, "a flag is unknown")]
        {
            let before = std::mem::replace(&mut bytes[position], value);
            assert_eq!(decode(&bytes), Err(text));
            bytes[position] = before;
        }
        let first_entry = HEADER_BYTES + 2 + 4;
        bytes[first_entry] = 3;
        assert_eq!(decode(&bytes), Err("an entry has an unknown kind"));
    }

    #[test]
    fn commands_and_placements_round_trip() {
        let change = MemberChange::Remove(MemberId(5)).encode(u64::MAX);
        let change_bytes = change.len();
        let payload = |request_id, kind, data| ProposalPayload { request_id, kind, data };
        let entries = vec![
            payload(7, EntryKind::Normal, Bytes::from_static(b"put")),
            payload(u64::MAX, EntryKind::ConfChange, change),
        ];
        let mut bytes = Vec::new();
        encode_forward(&entries, &mut bytes);
        assert_eq!(decode_forward(&bytes), Ok(entries));
        let whole: Vec<usize> = (0..bytes.len()).filter(|length| decode_forward(&bytes[..*length]).is_ok()).collect();
        assert_eq!(whole, [0, 8 + 1 + 4 + 3], "only whole commands");
        assert_eq!(decode_forward(&[0; 13]), Err("a command is empty"));
        let kind_of_change = 8 + 1 + 4 + 3 + 8;
        let before = std::mem::replace(&mut bytes[kind_of_change], 2);
        assert_eq!(decode_forward(&bytes), Err("the kind is unknown"));
        bytes[kind_of_change] = before;
        let last = bytes.len() - change_bytes;
        bytes[last] = 0xff;
        assert_eq!(decode_forward(&bytes), Err("a ConfChange is malformed"));

        let position = EntryPosition { index: Index::new(5), term: Term::new(2) };
        let declined = [Declined::NotLeader, Declined::TooManyRequests, Declined::ReconfigurationPending];
        for outcome in declined.into_iter().map(Err).chain([Ok(position)]) {
            let placement = Placement { request_ids: vec![1, u64::MAX], outcome };
            let mut bytes = Vec::new();
            encode_placement(&placement, &mut bytes);
            assert_eq!(decode_placement(&bytes), Ok(placement));
            assert_eq!(decode_placement(&bytes[..bytes.len() - 1]), Err("the frame is truncated"));
            bytes[0] = 4;
            assert_eq!(decode_placement(&bytes), Err("the outcome is unknown"));
        }
    }
}
