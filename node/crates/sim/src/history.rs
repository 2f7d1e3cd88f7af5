//! The reference model: applies the committed entries once, and shares no code with the server.
//!
//! It models keys, versions, leases and compactions, for only the requests that simulated clients send. Members and
//! plugins are modeled in [`super::policies`]. It receives each entry when the first member commits it, so it is never
//! behind any member.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kuorum_proto::etcdserverpb::{
    Compare, InternalRaftRequest, PutRequest, ReadSetEntry, RequestOp, TxnRequest, compare, request_op,
};
use kuorum_proto::kuorum::v1::{LevelCommand, quota_command};
use kuorum_proto::mvccpb::KeyValue;
use kuorum_state::cluster::Level;
use kuorum_state::command::{self, Command};
use kuorum_store::mvcc::Usage;
use kuorum_wal::{Index, LogEntry};
use prost::Message as _;

use crate::checker::Violation;
use crate::policies::{KeySizes, PolicyModel};

/// A store's current revision and compacted revision.
#[derive(Clone, Copy)]
pub(super) struct Revisions {
    pub(super) revision: i64,
    pub(super) compacted: i64,
}

/// A change of one key.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct KeyChange {
    pub(super) revision: i64,
    pub(super) key: Bytes,
    /// `None` for a deletion.
    pub(super) now: Option<KeyValue>,
    pub(super) before: Option<KeyValue>,
}

/// The outcome of a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum CommandOutcome {
    /// Applied: the revision afterwards, and a detail of the reply (the keys deleted, or 1 if the compares succeeded).
    Done {
        revision: i64,
        detail: i64,
    },
    /// A change of the plugins: the policy epoch after it.
    InForce {
        epoch: u64,
    },
    Refused,
}

/// A committed command: its index and outcome.
#[derive(Clone, Debug)]
pub(super) struct CommittedCommand {
    pub(super) index: Index,
    pub(super) outcome: CommandOutcome,
    /// Whether its reply is empty.
    pub(super) has_empty_reply: bool,
}

#[derive(Clone, Default, Debug)]
struct ModelLease {
    ttl_seconds: i64,
    keys: BTreeSet<Bytes>,
    /// The lease must not expire before this time.
    promised_until_us: u64,
}

pub(super) struct ClientOperations {
    /// Entry 1 is the first.
    entries: Vec<LogEntry>,
    /// The revisions after each entry.
    after: Vec<Revisions>,
    pub(super) changes: Vec<KeyChange>,
    /// The versions of each key, each with the revision at which it begins.
    versions: BTreeMap<Bytes, Vec<(i64, Option<KeyValue>)>>,
    /// By command number.
    committed: BTreeMap<u64, CommittedCommand>,
    leases: BTreeMap<i64, ModelLease>,
    policies: PolicyModel,
    /// The feature level from each entry on that raised it.
    levels: BTreeMap<Index, Level>,
    revision: i64,
    compacted: i64,
    /// Whether the current request has changed a key.
    changed: bool,
}

impl ClientOperations {
    pub(super) fn new() -> Self {
        Self {
            entries: Vec::new(),
            after: Vec::new(),
            changes: Vec::new(),
            versions: BTreeMap::new(),
            committed: BTreeMap::new(),
            leases: BTreeMap::new(),
            policies: PolicyModel::default(),
            levels: BTreeMap::new(),
            revision: 1,
            compacted: -1,
            changed: false,
        }
    }

    // ---- queries

    pub(super) fn last_index(&self) -> Index {
        Index::new(self.entries.len() as u64)
    }

    pub(super) fn revision(&self) -> i64 {
        self.revision
    }

    pub(super) fn compacted(&self) -> i64 {
        self.compacted
    }

    /// A committed entry.
    pub(super) fn entry(&self, index: Index) -> &LogEntry {
        &self.entries[usize::try_from((index - 1).get()).expect("an index fits in memory")]
    }

    /// The revisions after an entry.
    pub(super) fn after(&self, index: Index) -> Option<Revisions> {
        match usize::try_from(index.get()).expect("an index fits in memory") {
            0 => Some(Revisions { revision: 1, compacted: -1 }),
            index => self.after.get(index - 1).copied(),
        }
    }

    pub(super) fn committed(&self, number: u64) -> Option<&CommittedCommand> {
        self.committed.get(&number)
    }

    pub(super) fn policy_epoch(&self) -> u64 {
        self.policies.epoch
    }

    pub(super) fn level_after(&self, index: Index) -> Level {
        self.levels.range(..=index).next_back().map_or(Level(0), |(_, level)| *level)
    }

    /// The keys alive at a revision, in order, from `key` up to `end`; one key when `end` is empty.
    pub(super) fn range(&self, key: &[u8], end: &[u8], at: i64) -> Vec<KeyValue> {
        let alive = |versions: &Vec<(i64, Option<KeyValue>)>| {
            let position = versions.partition_point(|(revision, _)| *revision <= at);
            position.checked_sub(1).and_then(|position| versions[position].1.clone())
        };
        let wanted = self.versions.iter().filter(|(name, _)| is_in(name, key, end));
        wanted.filter_map(|(_, versions)| alive(versions)).collect()
    }

    /// The number of keys with a prefix at a revision, and the total length of those keys and their values.
    pub(super) fn usage(&self, prefix: &[u8], at: i64) -> Usage {
        let all = self.range(&[0], &[0], at).into_iter().filter(|kv| kv.key.starts_with(prefix));
        all.fold(Usage::default(), |sum, kv| Usage {
            keys: sum.keys + 1,
            bytes: sum.bytes + length(&kv.key, &kv.value),
        })
    }

    /// The key's current mod revision; 0 if it does not exist.
    pub(super) fn modified(&self, key: &[u8]) -> i64 {
        self.range(key, &[], self.revision).pop().map_or(0, |kv| kv.mod_revision)
    }

    // ---- updates

    /// Records that a member has committed this entry.
    ///
    /// # Errors
    /// If another entry was committed at that index, or the command was applied before.
    pub(super) fn commit(&mut self, member: u64, entry: &LogEntry, now_us: u64) -> Result<(), Violation> {
        let index = entry.index;
        if index <= self.last_index() {
            let before = self.entry(index);
            if before != entry {
                return Err(format!(
                    "m{member} holds another entry {index} committed, of term {}, than was committed before in term {}",
                    entry.term, before.term
                ));
            }
            return Ok(());
        }
        if index != self.last_index().next() {
            return Err(format!("m{member} commits entry {index} while entry {} is the last", self.last_index()));
        }
        self.entries.push(entry.clone());
        let mut has_empty_reply = false;
        let outcome = match Command::decode(entry.kind, entry.data.clone()) {
            Ok((header, command)) => {
                has_empty_reply = matches!(command, Command::LeaseCheckpoint(_) | Command::Quota(_));
                let is_own = matches!(command, Command::Plugin(_) | Command::Mark(_) | Command::Quota(_));
                let has_request = |request: InternalRaftRequest| request.cluster_version_set.is_some();
                if is_own
                    && self.level_after(index) == Level(0)
                    && InternalRaftRequest::decode(entry.data.clone()).is_ok_and(has_request)
                {
                    return Err(format!("entry {index} is encoded for level 1, and a build of level 0 would skip it"));
                }
                let is_checked = matches!(command, Command::Put(_) | Command::Txn(_) | Command::LeaseGrant(_))
                    || matches!(command, Command::DeleteRange(_)) && self.level_after(index) >= Level(2);
                let is_stale = |read: &ReadSetEntry| self.modified(&read.key) != read.mod_revision;
                if is_checked && (header.policy_epoch != self.policies.epoch || header.read_set.iter().any(is_stale)) {
                    CommandOutcome::Refused
                } else {
                    self.apply(command, command::request_id(&entry.data), now_us)?
                }
            }
            // A leader's empty entry.
            Err(_) => CommandOutcome::Done { revision: self.revision, detail: 0 },
        };
        self.after.push(Revisions { revision: self.revision, compacted: self.compacted });
        let number = command::request_id(&entry.data).unwrap_or(0);
        if number != 0
            && let Some(before) = self.committed.insert(number, CommittedCommand { index, outcome, has_empty_reply })
        {
            return Err(format!("command {number} is in the Raft log twice, at {} and at {index}", before.index));
        }
        Ok(())
    }

    fn apply(&mut self, command: Command, number: Option<u64>, now_us: u64) -> Result<CommandOutcome, Violation> {
        self.changed = false;
        let detail = match command {
            Command::Put(put) => match self.try_put(put) {
                Some(()) => 0,
                None => return Ok(CommandOutcome::Refused),
            },
            Command::DeleteRange(delete) => self.delete(&delete.key, &delete.range_end),
            Command::Txn(txn) => match self.txn(txn) {
                Some(holds) => holds,
                None => return Ok(CommandOutcome::Refused),
            },
            Command::Compact(compact) => {
                if compact.revision <= self.compacted || compact.revision > self.revision {
                    return Ok(CommandOutcome::Refused);
                }
                self.compacted = compact.revision;
                0
            }
            Command::LeaseGrant(grant) => {
                if self.leases.contains_key(&grant.id) {
                    return Ok(CommandOutcome::Refused);
                }
                self.leases.insert(grant.id, ModelLease { ttl_seconds: grant.ttl, ..ModelLease::default() });
                self.promise(grant.id, now_us);
                0
            }
            Command::LeaseRevoke(revoke) => {
                let Some(lease) = self.leases.remove(&revoke.id) else { return Ok(CommandOutcome::Refused) };
                // A client's revocation has a command number, and an expiry has none. The leader's clock counts whole
                // milliseconds.
                if number.unwrap_or(0) == 0 && now_us / 1_000 < lease.promised_until_us / 1_000 {
                    return Err(format!(
                        "lease {} ran out {} ms before its time",
                        revoke.id,
                        (lease.promised_until_us - now_us) / 1_000
                    ));
                }
                for key in lease.keys {
                    self.delete(&key, &[]);
                }
                0
            }
            Command::Plugin(command) => {
                let changed = command.change.as_ref().is_some_and(|change| self.policies.change(change).is_ok());
                let epoch = self.policies.epoch;
                return Ok(if changed { CommandOutcome::InForce { epoch } } else { CommandOutcome::Refused });
            }
            Command::Membership(change) => {
                if self.policies.change_members(&change).is_err() {
                    return Ok(CommandOutcome::Refused);
                }
                0
            }
            Command::Quota(command) => match &command.change {
                Some(quota_command::Change::Decide(decision)) if self.policies.decide(decision).is_ok() => 0,
                _ => return Ok(CommandOutcome::Refused),
            },
            Command::Level(command) => return Ok(self.raise_level(&command)),
            Command::LeaseCheckpoint(_)
            | Command::Alarm(_)
            | Command::MemberAttributes(_)
            | Command::Version(_)
            | Command::Auth(_)
            | Command::Catalog(_)
            | Command::Outbox(_)
            | Command::Mark(_) => 0,
        };
        self.revision += i64::from(self.changed);
        Ok(CommandOutcome::Done { revision: self.revision, detail })
    }

    /// `None` if the put is refused.
    fn try_put(&mut self, mut put: PutRequest) -> Option<()> {
        if put.ignore_value {
            put.value = self.now(&put.key)?.value;
        }
        let has_lease = put.lease == 0 || self.leases.contains_key(&put.lease);
        (has_lease && !self.is_over_limit(&put)).then(|| self.put(put.key, put.value, put.lease))
    }

    fn raise_level(&mut self, command: &LevelCommand) -> CommandOutcome {
        let index = self.last_index();
        let level = Level(command.level);
        if level > self.level_after(index) {
            if !self.policies.has_only_members(&command.confirmed) {
                return CommandOutcome::Refused;
            }
            self.levels.insert(index, level);
        }
        CommandOutcome::Done { revision: self.revision, detail: 0 }
    }

    /// Records that a lease was granted or renewed, and so must live for at least its TTL from now.
    pub(super) fn promise(&mut self, lease: i64, now_us: u64) {
        if let Some(lease) = self.leases.get_mut(&lease) {
            let ttl_us = u64::try_from(lease.ttl_seconds).unwrap_or(0) * 1_000_000;
            lease.promised_until_us = lease.promised_until_us.max(now_us + ttl_us);
        }
    }

    /// Whether the lease has outlived its TTL but is not revoked.
    pub(super) fn has_expired(&self, lease: i64, now_us: u64) -> bool {
        self.leases.get(&lease).is_some_and(|lease| (1..=now_us).contains(&lease.promised_until_us))
    }

    /// Whether the lease was granted and not revoked since.
    pub(super) fn has_lease(&self, lease: i64) -> bool {
        self.leases.contains_key(&lease)
    }

    fn now(&self, key: &[u8]) -> Option<KeyValue> {
        self.versions.get(key).and_then(|versions| versions.last()).and_then(|(_, version)| version.clone())
    }

    fn put(&mut self, key: Bytes, value: Bytes, lease: i64) {
        let revision = self.revision + 1;
        let before = self.now(&key);
        let (create_revision, version) =
            before.as_ref().map_or((revision, 1), |kv| (kv.create_revision, kv.version + 1));
        let kv = KeyValue { key: key.clone(), value, create_revision, mod_revision: revision, version, lease };
        self.attach(&key, before.as_ref().map_or(0, |kv| kv.lease), lease);
        self.change(key, Some(kv), before);
    }

    fn delete(&mut self, key: &[u8], end: &[u8]) -> i64 {
        let keys: Vec<Bytes> = self.range(key, end, i64::MAX).into_iter().map(|kv| kv.key).collect();
        for key in &keys {
            let before = self.now(key);
            self.attach(key, before.as_ref().map_or(0, |kv| kv.lease), 0);
            self.change(key.clone(), None, before);
        }
        i64::try_from(keys.len()).expect("a handful of keys")
    }

    fn attach(&mut self, key: &Bytes, from: i64, to: i64) {
        if let Some(lease) = self.leases.get_mut(&from) {
            lease.keys.remove(key);
        }
        if let Some(lease) = self.leases.get_mut(&to) {
            lease.keys.insert(key.clone());
        }
    }

    fn change(&mut self, key: Bytes, now: Option<KeyValue>, before: Option<KeyValue>) {
        self.changed = true;
        let revision = self.revision + 1;
        self.versions.entry(key.clone()).or_default().push((revision, now.clone()));
        self.changes.push(KeyChange { revision, key, now, before });
    }

    /// Whether a put would exceed a limit.
    fn is_over_limit(&self, put: &PutRequest) -> bool {
        let mut after = self.pairs();
        after.insert(put.key.clone(), length(&put.key, &put.value));
        self.policies.forbids(&self.pairs(), &after)
    }

    /// The current keys with their sizes.
    fn pairs(&self) -> KeySizes {
        let all = self.range(&[0], &[0], i64::MAX).into_iter();
        all.map(|kv| (kv.key.clone(), length(&kv.key, &kv.value))).collect()
    }

    /// Applies a transaction of the clients' form: compares of mod revisions, then puts and deletions of distinct keys.
    /// Returns whether the compares succeed, or `None` if it would exceed a limit.
    fn txn(&mut self, txn: TxnRequest) -> Option<i64> {
        let holds = txn.compare.iter().all(|compare| self.compare(compare));
        let operations = if holds { txn.success } else { txn.failure };
        let mut after = self.pairs();
        for operation in &operations {
            match &operation.request {
                Some(request_op::Request::RequestPut(put)) => {
                    after.insert(put.key.clone(), length(&put.key, &put.value));
                }
                Some(request_op::Request::RequestDeleteRange(delete)) => {
                    after.retain(|key, _| !is_in(key, &delete.key, &delete.range_end));
                }
                _ => {}
            }
        }
        if self.policies.forbids(&self.pairs(), &after) {
            return None;
        }
        for RequestOp { request } in operations {
            match request {
                Some(request_op::Request::RequestPut(put)) => self.put(put.key, put.value, put.lease),
                Some(request_op::Request::RequestDeleteRange(delete)) => {
                    self.delete(&delete.key, &delete.range_end);
                }
                _ => {}
            }
        }
        Some(i64::from(holds))
    }

    fn compare(&self, compare: &Compare) -> bool {
        let modified = self.now(&compare.key).map_or(0, |kv| kv.mod_revision);
        matches!(compare.target_union, Some(compare::TargetUnion::ModRevision(revision)) if revision == modified)
    }
}

fn length(key: &[u8], value: &[u8]) -> u64 {
    (key.len() + value.len()) as u64
}

/// Whether a key is in an etcd key range. An end of one zero byte means unbounded.
pub(super) fn is_in(key: &[u8], start: &[u8], end: &[u8]) -> bool {
    match end {
        [] => key == start,
        [0] => key >= start,
        end => key >= start && key < end,
    }
}
