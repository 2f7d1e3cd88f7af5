//! The data of a large store: the puts that write it, and the check that a copy has it.

use kuorum_proto::etcdserverpb::{HashKvRequest, PutRequest, RangeRequest};
use kuorum_proto::mvccpb::KeyValue;
use kuorum_tests::member::Member;
use prost::Message as _;

use crate::load::{Workload, block_on};
use crate::traffic::Resource;
use crate::workloads::{Keys, PUT, Source};

/// A prime above any number of keys. Its multiples reach each key once.
const KEY_STRIDE: u128 = 2_654_435_761;
/// The keys whose values a check reads. HashKV covers all values, but only by their checksums.
const SAMPLED_KEYS: u64 = 200;

/// Puts values that compress by half.
pub(crate) struct Objects {
    source: Source,
    order: Order,
    left: u64,
}

#[derive(Clone, Copy)]
enum Order {
    /// Each key once. As in a real cluster, the order of the writes is not that of the keys.
    Scattered,
    Random,
}

impl Objects {
    pub(crate) fn all_of(Resource { keys, value_bytes }: Resource, seed: u64) -> Self {
        Self { source: Source::with_values_of(value_bytes, keys, seed), order: Order::Scattered, left: keys.count }
    }

    pub(crate) fn some_of(resource: Resource, count: u64, seed: u64) -> Self {
        Self { order: Order::Random, left: count, ..Self::all_of(resource, seed) }
    }
}

impl Workload for Objects {
    fn next(&mut self, _client: usize, message: &mut Vec<u8>) -> Option<&'static str> {
        self.left = self.left.checked_sub(1)?;
        let key = match self.order {
            Order::Scattered => {
                let number = u128::from(self.left) * KEY_STRIDE % u128::from(self.source.keys.count);
                self.source.keys.key(u64::try_from(number).expect("it is below the count"))
            }
            Order::Random => self.source.any_key(),
        };
        let mut value = self.source.values.draw(&mut self.source.random).to_vec();
        let half = value.len() / 2;
        value[half..].fill(b' ');
        PutRequest { key, value: value.into(), ..PutRequest::default() }.encode(message).expect("a vector grows");
        Some(PUT)
    }
}

/// A member's data at one revision.
#[derive(PartialEq)]
pub(crate) struct Contents {
    revision: i64,
    compacted: i64,
    hash: u32,
    sample: Vec<KeyValue>,
}

impl Contents {
    /// Reads the data at the current revision. No compaction may run meanwhile.
    pub(crate) fn of(member: &Member, keys: Keys) -> Result<Self, String> {
        Self::at(member, keys, revision(member)?)
    }

    /// Checks that another member has the same data at that revision.
    pub(crate) fn check(&self, copy: &Member, keys: Keys) -> Result<(), String> {
        let found = Self::at(copy, keys, self.revision)?;
        if found == *self {
            return Ok(());
        }
        let describe = |contents: &Self| format!("hash {}, compacted at {}", contents.hash, contents.compacted);
        let found = describe(&found);
        let expected = describe(self);
        Err(format!("the copy differs at revision {}: it has {found}, and the original {expected}", self.revision))
    }

    fn at(member: &Member, keys: Keys, revision: i64) -> Result<Self, String> {
        let failed = |status: tonic::Status| format!("reading revision {revision} of {}: {status}", member.name);
        block_on(async {
            let mut client = member.client();
            let mut sample = Vec::new();
            for number in 0..SAMPLED_KEYS {
                let key = keys.key(number * keys.count / SAMPLED_KEYS);
                let found = client.kv.range(RangeRequest { key, revision, ..RangeRequest::default() }).await;
                sample.push(found.map_err(failed)?.into_inner().kvs.pop().ok_or("a key is missing")?);
            }
            let hash = client.maintenance.hash_kv(HashKvRequest { revision }).await.map_err(failed)?.into_inner();
            Ok(Self { revision, compacted: hash.compact_revision, hash: hash.hash, sample })
        })
    }
}

/// The revision of a linearizable read.
pub(crate) fn revision(member: &Member) -> Result<i64, String> {
    block_on(async {
        let answer = member.client().kv.range(RangeRequest { key: "x".into(), ..RangeRequest::default() }).await;
        Ok(answer.map_err(|status| status.to_string())?.into_inner().header.map_or(0, |header| header.revision))
    })
}
