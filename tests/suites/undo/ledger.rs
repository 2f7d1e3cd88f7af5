//! Every write to a cluster, from a watch of all keys, and the check of a restore against them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kuorum_proto::etcdserverpb as pb;
use kuorum_proto::mvccpb::event::EventType;
use kuorum_tests::client::Client;
use kuorum_tests::hang::{self, HANG_TIMEOUT};
use kuorum_tests::kv;

use super::{Pairs, revision};

/// A key that each txn of a racing writer puts first. All other revisions are the command's.
pub(super) const RACER_MARK: &str = "/racer";

#[derive(Debug)]
pub(super) struct Write {
    pub(super) revision: i64,
    /// `None` for a delete.
    pub(super) value: Option<Bytes>,
    pub(super) is_racer: bool,
}

/// The writes after a plan.
pub(super) struct Ledger {
    /// By key, the oldest first.
    pub(super) writes: BTreeMap<Bytes, Vec<Write>>,
    /// The last revision that it has.
    pub(super) revision: i64,
}

/// A restore that has finished.
pub(super) struct Finished<'a> {
    /// The keys of the source, under the names that they get.
    pub(super) past: &'a Pairs,
    /// The keys to write by the plan.
    pub(super) due: &'a BTreeSet<Bytes>,
    /// The conflicts that the last run has listed.
    pub(super) conflicts: BTreeSet<Bytes>,
    /// The revision up to which a run has warned that it can't see deletes, since they are compacted. 0 if none has.
    pub(super) unseen_deletes_until: i64,
}

impl Ledger {
    pub(super) fn after(revision: i64) -> Ledger {
        Ledger { writes: BTreeMap::new(), revision }
    }

    /// Reads the writes until now. They must not be compacted.
    pub(super) async fn catch_up(&mut self, client: &Client) {
        let current = revision(client).await;
        let all = pb::WatchCreateRequest { start_revision: self.revision + 1, ..kv::watch("\0", "\0") };
        let mut responses = client.open_watch(all).await;
        let mut marked = 0;
        while self.revision < current {
            let response = hang::timeout(HANG_TIMEOUT, responses.message()).await.unwrap().unwrap().unwrap();
            assert!(!response.canceled, "{response:?}");
            for event in response.events {
                let is_put = event.r#type() == EventType::Put;
                let kv = event.kv.unwrap();
                self.revision = kv.mod_revision;
                if kv.key == RACER_MARK {
                    marked = kv.mod_revision;
                }
                let value = is_put.then_some(kv.value);
                let is_racer = marked == kv.mod_revision;
                self.writes.entry(kv.key).or_default().push(Write { revision: kv.mod_revision, value, is_racer });
            }
        }
    }

    /// The keys that the command has written.
    pub(super) fn restored(&self) -> impl Iterator<Item = &Bytes> {
        self.writes.iter().filter(|(_, writes)| writes.iter().any(|write| !write.is_racer)).map(|(key, _)| key)
    }

    pub(super) fn last_restored_at(&self) -> i64 {
        self.writes.values().flatten().filter(|write| !write.is_racer).map(|write| write.revision).max().unwrap_or(0)
    }

    pub(super) fn check(&self, restore: &Finished<'_>) {
        for (key, writes) in &self.writes {
            for (index, write) in writes.iter().enumerate().filter(|(_, write)| !write.is_racer) {
                assert_eq!(write.value.as_ref(), restore.past.get(key), "{key:?} got another value: {writes:?}");
                let Some(replaced) = writes[..index].last() else {
                    assert!(restore.due.contains(key), "{key:?} is not in the plan: {writes:?}");
                    continue;
                };
                let is_unseen = replaced.value.is_none() && replaced.revision <= restore.unseen_deletes_until;
                assert!(is_unseen, "a write to {key:?} was overwritten: {writes:?}");
            }
        }
        let writes_of = |key| self.writes.get(key).map_or(&[][..], Vec::as_slice);
        for key in restore.due.difference(&restore.conflicts) {
            // A key that was to be deleted is done, whoever has deleted it.
            let is_done = |write: &Write| !write.is_racer || (write.value.is_none() && !restore.past.contains_key(key));
            assert!(writes_of(key).iter().any(is_done), "{key:?} is neither restored nor listed: {:?}", writes_of(key));
        }
        for key in &restore.conflicts {
            assert!(writes_of(key).iter().any(|write| write.is_racer), "{key:?} is no conflict: {:?}", writes_of(key));
        }
    }
}
