//! Checks that Kuorum never deletes the last copy of an acknowledged write.
//!
//! A writer puts keys that nobody overwrites or deletes. An *audit* looks for each on all disks: mounted, unmounted,
//! set aside or moved away. There is one before each fault, around each deletion, and at the end. What a fault has
//! destroyed is *written off* right after it. So a write that an audit misses was deleted by Kuorum.
//!
//! Once Raft's assumptions are broken, a leader may overwrite entries that a member does not know to be committed. No
//! member can prevent that. So a write is owed then only if a member has it durably as committed, or has set it aside.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use bytes::Bytes;
use kuorum_proto::etcdserverpb::{CompactionRequest, PutRequest};
use kuorum_state::admission::WriteRequest;
use kuorum_state::command::Command;
use kuorum_store::mvcc::record;
use kuorum_store::storage::Keyspace;

use super::values::VALUE_KEY;
use super::{Asked, Lineage, RecoveryEvent, World};
use crate::checker::Violation;
use crate::member::MemberFiles;

const WRITER_US: RangeInclusive<u64> = 50_000..=400_000;
/// How far behind the newest revision the writer compacts.
const BACK_MAX: u64 = 20;

/// Writes are known by their keys.
#[derive(Default)]
pub(super) struct Ledger {
    sent: u64,
    /// Bounded by the timeout of a request.
    pending: Vec<(Bytes, Asked)>,
    acknowledged: BTreeSet<Bytes>,
    owed: BTreeSet<Bytes>,
}

/// The keys on all disks.
#[derive(Default)]
struct Holdings {
    /// In a store, in a committed entry, or in files that no member runs on.
    firm: BTreeSet<Bytes>,
    /// In an entry that its member does not know to be committed.
    loose: BTreeSet<Bytes>,
}

impl Holdings {
    fn of(files: &MemberFiles) -> Self {
        let records = files.directory.records().durable_keys(Keyspace::Kv);
        let keys = records.iter().filter_map(|key| record::split_kv_key(key));
        let firm = keys.map(|(key, _)| Bytes::from(record::unescape(key))).collect();
        let mut holdings = Self { firm, loose: BTreeSet::new() };
        let Some(log) = files.read_wal() else { return holdings };
        for entry in log.entries {
            if let Ok((_, Command::Put(put))) = Command::decode(entry.kind, entry.data) {
                let is_committed = entry.index <= log.hard_state.commit;
                if is_committed { &mut holdings.firm } else { &mut holdings.loose }.insert(put.key);
            }
        }
        holdings
    }

    fn has(&self, key: &Bytes) -> bool {
        self.firm.contains(key) || self.loose.contains(key)
    }
}

impl World {
    pub(super) fn writer_turn(&mut self) -> Result<(), Violation> {
        self.collect_acknowledgements();
        if self.is_calm {
            return Ok(());
        }
        self.schedule_within(WRITER_US, RecoveryEvent::Writer);
        let number = self.random.index(self.recovery.machines.len());
        let Some(process) = self.answering(number).filter(|_| self.recovery.machines[number].serving.is_published)
        else {
            return Ok(());
        };
        let revision = process.store().revision().0;
        self.recovery.ledger.sent += 1;
        let key = Bytes::from(format!("w{}", self.recovery.ledger.sent));
        match self.random.below(20) {
            0..2 => {
                drop(self.put_at(number, PutRequest { key: VALUE_KEY.into(), value: key, ..PutRequest::default() }))
            }
            2..4 => self.use_value(number),
            4 => {
                let revision = revision - i64::try_from(self.random.below(BACK_MAX)).expect("a small number");
                let compaction =
                    self.serving_process(number).admitter.compact(CompactionRequest { revision, physical: false });
                drop(compaction.map(|command| self.propose_at(number, command)));
            }
            _ => {
                let asked =
                    self.put_at(number, PutRequest { key: key.clone(), value: key.clone(), ..PutRequest::default() });
                self.recovery.ledger.pending.extend(asked.map(|asked| (key, asked)));
            }
        }
        self.wake_pending(self.id_at(number).0)
    }

    /// `None` if the disk is full.
    pub(super) fn put_at(&mut self, number: usize, put: PutRequest) -> Option<Asked> {
        let command = self.serving_process(number).admitter.admit_without_plugins(WriteRequest::Put(put)).ok()?;
        Some(self.propose_at(number, command))
    }

    /// Checks that every write that is owed has a copy. `when` says what has happened since the last audit.
    pub(super) fn audit(&mut self, when: &str) -> Result<(), Violation> {
        self.collect_acknowledgements();
        let holdings = self.holdings();
        let ledger = &mut self.recovery.ledger;
        if let Some(lost) = ledger.owed.iter().find(|key| !holdings.has(key)) {
            return Err(format!("the last copy of the acknowledged write {} was deleted {when}", lost.escape_ascii()));
        }
        ledger.owed.extend(ledger.acknowledged.intersection(&holdings.firm).cloned());
        Ok(())
    }

    /// Forgets the writes that a fault has destroyed or exposed. An audit must have come just before that fault.
    /// Returns whether any write has no copy left.
    pub(super) fn write_off(&mut self) -> bool {
        let holdings = self.holdings();
        let is_single = self.recovery.lineage == Lineage::Single;
        let owed = &mut self.recovery.ledger.owed;
        let has_lost = owed.iter().any(|key| !holdings.has(key));
        owed.retain(|key| if is_single { holdings.has(key) } else { holdings.firm.contains(key) });
        has_lost
    }

    /// Records that Raft's assumptions are about to be broken.
    pub(super) fn break_lineage(&mut self, lineage: Lineage) -> Result<(), Violation> {
        self.audit("while the members ran")?;
        self.recovery.lineage = self.recovery.lineage.max(lineage);
        self.write_off();
        Ok(())
    }

    fn collect_acknowledgements(&mut self) {
        let now_ms = self.now_ms();
        let is_single = self.recovery.lineage == Lineage::Single;
        let Ledger { pending, acknowledged, owed, .. } = &mut self.recovery.ledger;
        pending.retain(|(key, asked)| {
            let answer = asked.poll(now_ms);
            if matches!(answer, Some(Ok(_))) {
                acknowledged.insert(key.clone());
                owed.extend(is_single.then(|| key.clone()));
            }
            answer.is_none()
        });
    }

    fn holdings(&self) -> Holdings {
        let machines = self.recovery.machines.iter();
        let volumes = machines.flat_map(|machine| machine.unmounted.iter().chain([&machine.volume]));
        let mut all = Holdings::default();
        for data in volumes.clone().filter_map(|volume| volume.data.as_ref()) {
            let Holdings { firm, loose } = Holdings::of(&data.files);
            all.firm.extend(firm);
            all.loose.extend(loose);
        }
        let set_aside = volumes.flat_map(|volume| &volume.set_aside).map(|copy| &copy.files);
        for files in set_aside.chain(self.recovery.archive.iter().map(|data| &data.files)) {
            let Holdings { firm, loose } = Holdings::of(files);
            all.firm.extend(firm.into_iter().chain(loose));
        }
        all
    }
}
