//! The frame payloads of a snapshot transfer. Numbers are little-endian.
//!
//! ```text
//! header   leader's term u64, index u64, term of that entry u64, voters: u32 and that many u64, learners: the same
//! records  keyspace u8, for each record: key: u32 and that many bytes, value: the same
//!          the first frame has the store's size
//! values   as the store packs them; an empty frame only shows that the sender is alive
//! end      record count u64, crc32c of the frames of records and values u32
//! ```

use bytes::{Buf, BufMut, Bytes};
use kuorum_state::cluster;
use kuorum_store::storage::{Keyspace, Record};
use kuorum_wal::{Index, SnapshotMark, Term};

/// Members that a header may list: far more than a cluster has.
const MEMBERS_MAX: usize = 10_000;
/// The text in a refusal that makes the sender back off longer. It is part of the peer protocol.
pub(super) const NO_SPACE: &str = "no room for the leader's store";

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

    pub(super) fn decode(mut bytes: &[u8]) -> Result<Self, &'static str> {
        const TRUNCATED: &str = "a head cut short";
        let number = |bytes: &mut &[u8]| bytes.try_get_u64_le().map_err(|_| TRUNCATED);
        let (term, index, mark_term) = (number(&mut bytes)?, number(&mut bytes)?, number(&mut bytes)?);
        let mut members = || {
            let count = usize::try_from(bytes.try_get_u32_le().map_err(|_| TRUNCATED)?).unwrap_or(usize::MAX);
            if count > MEMBERS_MAX {
                return Err("a head that names too many members");
            }
            (0..count).map(|_| number(&mut bytes)).collect::<Result<Vec<u64>, _>>()
        };
        let (voters, learners) = (members()?, members()?);
        if bytes.has_remaining() {
            return Err("a head with bytes behind its end");
        }
        if index == 0 || index > u64::MAX / 2 || mark_term == 0 || term < mark_term || voters.is_empty() {
            return Err("a head that no leader sends");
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

pub(super) fn decode_records(mut bytes: &[u8]) -> Result<(Keyspace, Vec<Record>), &'static str> {
    const TRUNCATED: &str = "rows cut short";
    let code = bytes.try_get_u8().map_err(|_| TRUNCATED)?;
    let keyspace =
        Keyspace::ALL.into_iter().find(|keyspace| *keyspace as u8 == code).ok_or("rows of an unknown space")?;
    let mut records = Vec::new();
    while bytes.has_remaining() {
        let mut part = || {
            let length = usize::try_from(bytes.try_get_u32_le().map_err(|_| TRUNCATED)?).unwrap_or(usize::MAX);
            let (part, rest) = bytes.split_at_checked(length).ok_or(TRUNCATED)?;
            bytes = rest;
            Ok::<_, &'static str>(Bytes::copy_from_slice(part))
        };
        records.push((part()?, part()?));
    }
    Ok((keyspace, records))
}

pub(super) fn encode_end(records: u64, checksum: u32, out: &mut Vec<u8>) {
    out.put_u64_le(records);
    out.put_u32_le(checksum);
}

pub(super) fn decode_end(mut bytes: &[u8]) -> Result<(u64, u32), &'static str> {
    if bytes.len() != 12 {
        return Err("an end of the wrong length");
    }
    Ok((bytes.get_u64_le(), bytes.get_u32_le()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_round_trip_and_truncation_is_detected() {
        let mark =
            SnapshotMark { index: Index::new(7), term: Term::new(2), voters: vec![1, u64::MAX], learners: vec![3] };
        let header = SnapshotHeader { term: Term::new(3), mark };
        let mut bytes = Vec::new();
        header.encode(&mut bytes);
        assert_eq!(SnapshotHeader::decode(&bytes), Ok(header.clone()));
        for length in 0..bytes.len() {
            assert_eq!(SnapshotHeader::decode(&bytes[..length]), Err("a head cut short"));
        }
        assert_eq!(SnapshotHeader::decode(&[&bytes[..], b"x"].concat()), Err("a head with bytes behind its end"));
        for wrong in [
            SnapshotHeader { term: Term::new(1), ..header.clone() },
            SnapshotHeader { mark: SnapshotMark { index: Index::new(0), ..header.mark.clone() }, ..header.clone() },
            SnapshotHeader { mark: SnapshotMark { voters: Vec::new(), ..header.mark.clone() }, ..header },
        ] {
            bytes.clear();
            wrong.encode(&mut bytes);
            assert_eq!(SnapshotHeader::decode(&bytes), Err("a head that no leader sends"));
        }

        let records = vec![(Bytes::from("a"), Bytes::from("value")), (Bytes::from("b"), Bytes::new())];
        bytes.clear();
        encode_keyspace(Keyspace::Rev, &mut bytes);
        records.iter().for_each(|record| encode_record(record, &mut bytes));
        assert_eq!(decode_records(&bytes), Ok((Keyspace::Rev, records)));
        let whole: Vec<usize> = (0..bytes.len()).filter(|length| decode_records(&bytes[..*length]).is_ok()).collect();
        assert_eq!(whole, [1, 1 + 4 + 1 + 4 + 5]);
        bytes[0] = 9;
        assert_eq!(decode_records(&bytes), Err("rows of an unknown space"));
        bytes.clear();
        encode_size(7 << 30, &mut bytes);
        let (keyspace, records) = decode_records(&bytes).unwrap();
        assert_eq!((decode_size(keyspace, &records), decode_size(Keyspace::Kv, &records)), (Some(7 << 30), None));
        assert_eq!(decode_size(keyspace, &[(records[0].0.clone(), "{}".into())]), None, "a real identity record");
        bytes.clear();
        encode_end(9, 8, &mut bytes);
        assert_eq!(decode_end(&bytes), Ok((9, 8)));
        assert_eq!(decode_end(&bytes[1..]), Err("an end of the wrong length"));
    }
}
