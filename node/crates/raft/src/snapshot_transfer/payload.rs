//! The frame payloads of a snapshot transfer. Numbers are little-endian.
//!
//! ```text
//! header   leader's term u64, index u64, term of that entry u64, voters: u32 and that many u64, learners: the same
//! records  keyspace u8, for each record: key: u32 and that many bytes, value: the same
//!          the first frame has the store's size
//! values   as the store packs them; an empty frame only shows that the sender is alive
//! end      record count u64, crc32c of the frames of records and values u32
//! ```

use std::fmt;

use bytes::{Buf, BufMut, Bytes};
use kuorum_base::error_text::SnapshotRefusal;
use kuorum_state::cluster;
use kuorum_store::storage::{Keyspace, Record};
use kuorum_wal::{Index, SnapshotMark, Term};

/// Members that a header may list: far more than a cluster has.
const MEMBERS_MAX: usize = 10_000;
/// The length of an end frame's payload.
const END_BYTES: usize = 12;

/// Why the receiver refused a snapshot. Each variant has the receiver's message.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum TransferRefusal {
    /// The snapshot does not fit on the receiver's disk.
    NoSpace(String),
    Other(String),
}

impl TransferRefusal {
    /// Classifies the payload of a refusal, which is only a text.
    pub(super) fn decode(payload: &[u8]) -> Self {
        let message = String::from_utf8_lossy(payload).into_owned();
        match SnapshotRefusal::classify(&message) {
            SnapshotRefusal::NoSpace => Self::NoSpace(message),
            SnapshotRefusal::Other => Self::Other(message),
        }
    }
}

/// Why the payload of a frame is not valid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PayloadError {
    TruncatedHeader,
    TooManyMembers { count: usize },
    BytesAfterHeader { bytes: usize },
    IndexOutOfRange { index: u64 },
    ZeroTerm,
    TermAboveLeader { entry_term: u64, leader_term: u64 },
    NoVoters,
    TruncatedRecords,
    UnknownKeyspace { code: u8 },
    WrongEndLength { bytes: usize },
}

impl fmt::Display for PayloadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const HEADER: &str = "invalid snapshot header";
        match self {
            Self::TruncatedHeader => write!(f, "{HEADER}: the frame is truncated"),
            Self::TooManyMembers { count } => write!(f, "{HEADER}: {count} members exceed the limit of {MEMBERS_MAX}"),
            Self::BytesAfterHeader { bytes } => write!(f, "{HEADER}: the frame has {bytes} trailing bytes"),
            Self::IndexOutOfRange { index } => write!(f, "{HEADER}: entry index {index} is out of range"),
            Self::ZeroTerm => write!(f, "{HEADER}: the entry term is 0"),
            Self::TermAboveLeader { entry_term, leader_term } => {
                write!(f, "{HEADER}: entry term {entry_term} is above the leader's term {leader_term}")
            }
            Self::NoVoters => write!(f, "{HEADER}: the list of voters is empty"),
            Self::TruncatedRecords => write!(f, "invalid snapshot records: the frame is truncated"),
            Self::UnknownKeyspace { code } => write!(f, "invalid snapshot records: unknown keyspace {code}"),
            Self::WrongEndLength { bytes } => {
                write!(f, "invalid snapshot end frame: expected {END_BYTES} bytes, got {bytes}")
            }
        }
    }
}

impl std::error::Error for PayloadError {}

/// The metadata of a Raft snapshot, and the term of the leader that sends it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct SnapshotHeader {
    pub(super) term: Term,
    pub(super) mark: SnapshotMark,
}

impl SnapshotHeader {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let Self { term, mark } = self;
        for number in [term.get(), mark.index.get(), mark.term.get()] {
            out.put_u64_le(number);
        }
        for members in [&mark.voters, &mark.learners] {
            out.put_u32_le(u32::try_from(members.len()).expect("a cluster has few members"));
            members.iter().for_each(|member| out.put_u64_le(*member));
        }
    }

    pub(super) fn decode(mut bytes: &[u8]) -> Result<Self, PayloadError> {
        const TRUNCATED: PayloadError = PayloadError::TruncatedHeader;
        let number = |bytes: &mut &[u8]| bytes.try_get_u64_le().map_err(|_| TRUNCATED);
        let (term, index, mark_term) = (number(&mut bytes)?, number(&mut bytes)?, number(&mut bytes)?);
        let mut members = || {
            let count = usize::try_from(bytes.try_get_u32_le().map_err(|_| TRUNCATED)?).unwrap_or(usize::MAX);
            if count > MEMBERS_MAX {
                return Err(PayloadError::TooManyMembers { count });
            }
            (0..count).map(|_| number(&mut bytes)).collect::<Result<Vec<u64>, _>>()
        };
        let (voters, learners) = (members()?, members()?);
        if bytes.has_remaining() {
            return Err(PayloadError::BytesAfterHeader { bytes: bytes.remaining() });
        }
        if index == 0 || index > u64::MAX / 2 {
            return Err(PayloadError::IndexOutOfRange { index });
        }
        if mark_term == 0 {
            return Err(PayloadError::ZeroTerm);
        }
        if mark_term > term {
            return Err(PayloadError::TermAboveLeader { entry_term: mark_term, leader_term: term });
        }
        if voters.is_empty() {
            return Err(PayloadError::NoVoters);
        }

        let mark = SnapshotMark { index: Index::new(index), term: Term::new(mark_term), voters, learners };
        Ok(Self { term: Term::new(term), mark })
    }
}

pub(super) fn encode_keyspace(keyspace: Keyspace, out: &mut Vec<u8>) {
    out.put_u8(keyspace as u8);
}

pub(super) fn encode_record((key, value): &Record, out: &mut Vec<u8>) {
    for part in [key, value] {
        out.put_u32_le(u32::try_from(part.len()).expect("a record is far smaller than 4 GiB"));
        out.put_slice(part);
    }
}

/// Encodes the approximate size of the store on disk, under the key of the identity record. No member imports that
/// record, so a receiver that does not know about the size skips it.
pub(super) fn encode_size(bytes: u64, out: &mut Vec<u8>) {
    encode_keyspace(Keyspace::Sys, out);
    encode_record(&(Bytes::from_static(cluster::IDENTITY_KEY), Bytes::copy_from_slice(&bytes.to_le_bytes())), out);
}

/// The size of the store, if these records carry it.
pub(super) fn decode_size(keyspace: Keyspace, records: &[Record]) -> Option<u64> {
    match records {
        [(name, value)] if keyspace == Keyspace::Sys && name == cluster::IDENTITY_KEY => {
            <[u8; 8]>::try_from(&value[..]).ok().map(u64::from_le_bytes)
        }
        _ => None,
    }
}

pub(super) fn decode_records(mut bytes: &[u8]) -> Result<(Keyspace, Vec<Record>), PayloadError> {
    const TRUNCATED: PayloadError = PayloadError::TruncatedRecords;
    let code = bytes.try_get_u8().map_err(|_| TRUNCATED)?;
    let keyspace = Keyspace::ALL
        .into_iter()
        .find(|keyspace| *keyspace as u8 == code)
        .ok_or(PayloadError::UnknownKeyspace { code })?;
    let mut records = Vec::new();
    while bytes.has_remaining() {
        let mut part = || {
            let length = usize::try_from(bytes.try_get_u32_le().map_err(|_| TRUNCATED)?).unwrap_or(usize::MAX);
            let (part, rest) = bytes.split_at_checked(length).ok_or(TRUNCATED)?;
            bytes = rest;
            Ok::<_, PayloadError>(Bytes::copy_from_slice(part))
        };
        records.push((part()?, part()?));
    }
    Ok((keyspace, records))
}

pub(super) fn encode_end(records: u64, checksum: u32, out: &mut Vec<u8>) {
    out.put_u64_le(records);
    out.put_u32_le(checksum);
}

pub(super) fn decode_end(mut bytes: &[u8]) -> Result<(u64, u32), PayloadError> {
    if bytes.len() != END_BYTES {
        return Err(PayloadError::WrongEndLength { bytes: bytes.len() });
    }
    Ok((bytes.get_u64_le(), bytes.get_u32_le()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_for_disk_space_is_recognized_by_the_text_of_older_releases() {
        let full = "no room for the leader's store: it takes about 9 MiB";
        assert_eq!(TransferRefusal::decode(full.as_bytes()), TransferRefusal::NoSpace(full.to_owned()));
        let busy = "another snapshot is being received";
        assert_eq!(TransferRefusal::decode(busy.as_bytes()), TransferRefusal::Other(busy.to_owned()));
    }

    #[test]
    fn frames_round_trip_and_truncation_is_detected() {
        let mark =
            SnapshotMark { index: Index::new(7), term: Term::new(2), voters: vec![1, u64::MAX], learners: vec![3] };
        let header = SnapshotHeader { term: Term::new(3), mark };
        let mut bytes = Vec::new();
        header.encode(&mut bytes);
        assert_eq!(SnapshotHeader::decode(&bytes), Ok(header.clone()));
        for length in 0..bytes.len() {
            assert_eq!(SnapshotHeader::decode(&bytes[..length]), Err(PayloadError::TruncatedHeader));
        }
        assert_eq!(
            SnapshotHeader::decode(&[&bytes[..], b"x"].concat()),
            Err(PayloadError::BytesAfterHeader { bytes: 1 })
        );
        for (wrong, error) in [
            (
                SnapshotHeader { term: Term::new(1), ..header.clone() },
                PayloadError::TermAboveLeader { entry_term: 2, leader_term: 1 },
            ),
            (
                SnapshotHeader { mark: SnapshotMark { index: Index::new(0), ..header.mark.clone() }, ..header.clone() },
                PayloadError::IndexOutOfRange { index: 0 },
            ),
            (
                SnapshotHeader { mark: SnapshotMark { voters: Vec::new(), ..header.mark.clone() }, ..header },
                PayloadError::NoVoters,
            ),
        ] {
            bytes.clear();
            wrong.encode(&mut bytes);
            assert_eq!(SnapshotHeader::decode(&bytes), Err(error));
        }

        let records = vec![(Bytes::from("a"), Bytes::from("value")), (Bytes::from("b"), Bytes::new())];
        bytes.clear();
        encode_keyspace(Keyspace::Rev, &mut bytes);
        records.iter().for_each(|record| encode_record(record, &mut bytes));
        assert_eq!(decode_records(&bytes), Ok((Keyspace::Rev, records)));
        let whole: Vec<usize> = (0..bytes.len()).filter(|length| decode_records(&bytes[..*length]).is_ok()).collect();
        assert_eq!(whole, [1, 1 + 4 + 1 + 4 + 5]);
        bytes[0] = 9;
        assert_eq!(decode_records(&bytes), Err(PayloadError::UnknownKeyspace { code: 9 }));
        bytes.clear();
        encode_size(7 << 30, &mut bytes);
        let (keyspace, records) = decode_records(&bytes).unwrap();
        assert_eq!((decode_size(keyspace, &records), decode_size(Keyspace::Kv, &records)), (Some(7 << 30), None));
        assert_eq!(decode_size(keyspace, &[(records[0].0.clone(), "{}".into())]), None, "a real identity record");
        bytes.clear();
        encode_end(9, 8, &mut bytes);
        assert_eq!(decode_end(&bytes), Ok((9, 8)));
        assert_eq!(decode_end(&bytes[1..]), Err(PayloadError::WrongEndLength { bytes: 11 }));
    }
}
