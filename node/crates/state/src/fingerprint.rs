//! Determines whether two stores were made from the same Raft log, after that log and the MVCC history are compacted.
//!
//! A majority that is rolled back commits other entries at used indexes, often in a used term. Raft takes those for
//! equal. Such a fork begins with an election. So a store keeps samples of the entries around each change of the term.
//! Proposals have random ids, so the samples of two forks differ.
//!
//! Only two samples that no single log can have count as a difference. A missing sample proves nothing. So older builds
//! may ignore the record, and it needs no feature level. Release 0.2.0 includes the record in the result of the `Hash`
//! RPC, so members of different releases must be compared by `HashKV`.

use bytes::Bytes;
use kuorum_store::mvcc::{LastApplied, Store};
use kuorum_store::storage::StorageError;
use kuorum_wal::{EntryKind, LogEntry};
use prost::Message;
use serde::{Deserialize, Serialize};

/// The key in the store's `sys` keyspace.
pub const RECORD_KEY: &[u8] = b"fingerprint";

/// The first entry of a term is empty, and the leader's own proposals have no id. Members that have started follow at
/// once.
const SAMPLES_PER_TERM: usize = 4;
/// About fifty terms, in 4 KB.
const SAMPLES_MAX: usize = 256;

#[derive(Clone, PartialEq, Eq, Message, Serialize, Deserialize)]
pub struct LogFingerprint {
    /// In the order of the log.
    #[prost(message, repeated, tag = "1")]
    samples: Vec<Sample>,
    /// The newest entry.
    #[prost(message, required, tag = "2")]
    last: Sample,
}

/// A committed entry.
#[derive(Clone, Copy, PartialEq, Eq, Message, Serialize, Deserialize)]
struct Sample {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(fixed32, optional, tag = "3")]
    crc32c: Option<u32>,
}

impl LogFingerprint {
    pub fn of_store(store: &Store) -> Result<Self, StorageError> {
        Ok(Self::new(store.sys_get(RECORD_KEY)?, store.applied()?))
    }

    /// Takes a store's record, and its last applied entry.
    pub fn new(record: Option<Bytes>, LastApplied { index, term }: LastApplied) -> Self {
        let last = Sample { index: index.get(), term: term.get(), crc32c: None };
        Self { last, ..Self::from_bytes(&record.unwrap_or_default()) }
    }

    /// Bytes that are no fingerprint contradict nothing.
    pub fn from_bytes(bytes: &[u8]) -> Self {
        Self::decode(bytes).ok().filter(|decoded| decoded.samples.len() <= SAMPLES_MAX).unwrap_or_default()
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        self.encode_to_vec()
    }

    /// Takes the next committed entry. Returns whether the record has changed.
    pub fn add(&mut self, entry: &LogEntry) -> bool {
        let sample = Sample { index: entry.index.get(), term: entry.term.get(), crc32c: None };
        let previous = std::mem::replace(&mut self.last, sample);
        if self.samples.iter().nth_back(SAMPLES_PER_TERM - 1).is_some_and(|earlier| earlier.term == sample.term) {
            return false;
        }
        if previous.term != sample.term && self.samples.last().is_none_or(|newest| newest.index < previous.index) {
            self.samples.push(previous);
        }
        // Each initial member encodes the first membership changes itself.
        let crc32c = (entry.kind == EntryKind::Normal).then(|| crc32c::crc32c(&entry.data));
        self.samples.push(Sample { crc32c, ..sample });
        self.samples.drain(..self.samples.len().saturating_sub(SAMPLES_MAX));
        true
    }

    /// Whether no Raft log has the entries of both.
    pub fn contradicts(&self, other: &Self) -> bool {
        self.known().any(|own| other.known().any(|theirs| own.contradicts(theirs) || theirs.contradicts(own)))
    }

    fn known(&self) -> impl Iterator<Item = &Sample> {
        self.samples.iter().chain([&self.last]).filter(|sample| sample.term > 0)
    }
}

impl Sample {
    /// The terms in a log never fall, and an index has one entry.
    fn contradicts(&self, other: &Self) -> bool {
        let has_other_data = self.crc32c.zip(other.crc32c).is_some_and(|(own, theirs)| own != theirs);
        (self.index <= other.index && self.term > other.term) || (self.index == other.index && has_other_data)
    }
}

#[cfg(test)]
mod tests {
    use kuorum_wal::{Index, Term};

    use super::*;

    /// A digit begins that term, and a letter is an entry. An older build has applied the first `unsampled` ones.
    fn of(log: &str, unsampled: u64) -> LogFingerprint {
        let (mut record, mut applied) = (None, LastApplied::default());
        for letter in log.chars() {
            let term = letter.to_digit(10).map_or(applied.term, |term| Term::new(term.into()));
            let (index, mut fingerprint) = (applied.index.next(), LogFingerprint::new(record.clone(), applied));
            let entry = LogEntry { index, term, kind: EntryKind::Normal, data: letter.to_string().into() };
            if index.get() > unsampled && fingerprint.add(&entry) {
                record = Some(fingerprint.to_bytes().into());
            }
            applied = LastApplied { index, term };
        }
        LogFingerprint::new(record, applied)
    }

    #[test]
    fn no_part_of_a_log_contradicts_it() {
        let log = "1abcdefg23ab5abcdefgh";
        for (end, unsampled) in (0..=log.len()).flat_map(|end| (0..22).map(move |unsampled| (end, unsampled))) {
            assert!(!of(log, 0).contradicts(&of(&log[..end], unsampled)), "{end} {unsampled}");
            assert!(!of(log, unsampled).contradicts(&of(&log[..end], 0)), "{end} {unsampled}");
        }
    }

    #[test]
    fn a_fork_is_seen_whatever_its_terms() {
        let fork = of("1abcdef3xyzxyzxyzxyzxyzxyz6xyz", 0);
        for lost in ["g", "2g", "3g", "3xg", "4g", "ghijkl3xyz", "ghijkl5g"] {
            let intact = of(&format!("1abcdef{lost}"), 0);
            assert!(intact.contradicts(&fork) && fork.contradicts(&intact), "{lost}");
        }
    }

    #[test]
    fn the_oldest_samples_make_room() {
        let mut fingerprint = LogFingerprint::default();
        for index in 1..1_000 {
            let (term, index) = (Term::new(index), Index::new(index));
            fingerprint.add(&LogEntry { index, term, kind: EntryKind::Normal, data: Bytes::new() });
        }
        let samples = LogFingerprint::from_bytes(&fingerprint.to_bytes()).samples;
        assert_eq!((samples.len(), samples.last().unwrap().index), (SAMPLES_MAX, 999));
    }
}
