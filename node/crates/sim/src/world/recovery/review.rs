//! The two ways in which Kuorum deletes a member's data: the disposal of a copy that was set aside, and a Raft
//! snapshot.

use kuorum_lifecycle::coverage;
use kuorum_lifecycle::disposal::{self, Disposal, Evidence};
use kuorum_member::member_state::Coverage;
use kuorum_store::mvcc::Store;
use kuorum_store::storage::StorageError;

use super::volume::{self, Salvaged, SetAside};
use super::{Lineage, World};
use crate::checker::Violation;
use crate::member::MemberFiles;
use crate::snapshots::{Replaced, Succession};

impl World {
    pub(super) fn has_pending_copy(&self, number: usize) -> bool {
        self.recovery.machines[number].volume.set_aside.iter().any(|copy| copy.coverage == Coverage::Pending)
    }

    /// Compares one copy with the store of a member that has passed a read barrier.
    pub(super) fn review(&mut self, number: usize) -> Result<(), Violation> {
        let volume = &self.recovery.machines[number].volume;
        let process = self.serving_process(number);
        let Some(slot) = volume.set_aside.iter().position(|copy| copy.coverage == Coverage::Pending) else {
            return Ok(());
        };
        let copy = &volume.set_aside[slot];
        let mut cluster = volume.data.as_ref().expect("it runs").history.clone();
        cluster.observe(process.members());
        let is_alarm_raised = process.alarms.corrupt();
        let coverage = match is_alarm_raised {
            true => Coverage::Pending,
            false => compare(volume::salvage(&copy.files, self.plan.mvcc_limits), &process.store())
                .map_err(|error| format!("a copy can't be compared: {error}"))?,
        };
        match disposal::decide(Evidence { copy: copy.history.as_ref(), cluster: &cluster, coverage, is_alarm_raised }) {
            Disposal::CompareAgain => Ok(()),
            Disposal::Keep(coverage) => {
                let is_lacking = matches!(coverage, Coverage::Lacking(_));
                self.count_at(
                    number,
                    if is_lacking { "disposal: keep, the cluster lacks writes" } else { "disposal: keep" },
                );
                self.machine(number).volume.set_aside[slot].coverage = coverage;
                Ok(())
            }
            Disposal::Delete(_) => {
                self.count_at(number, "disposal: delete");
                self.audit("while the members ran")?;
                self.machine(number).volume.set_aside.remove(slot);
                self.audit("with a copy that was set aside")?;
                // What is left may be a member's entry that it does not know to be committed after a crash.
                self.write_off();
                Ok(())
            }
        }
    }

    /// Sets aside or deletes the stores that Raft snapshots have replaced.
    pub(in crate::world) fn retire_stores(&mut self, id: u64) -> Result<(), Violation> {
        let replaced = self.member(id).files.directory.take_replaced();
        let Some(number) = self.machine_of(id) else { return Ok(()) };
        let copy = |replaced: &Replaced| SetAside {
            files: MemberFiles::without_wal(replaced.records.clone()),
            history: None,
            coverage: Coverage::Pending,
        };
        let first = self.machine(number).volume.set_aside.len();
        self.machine(number).volume.set_aside.extend(replaced.iter().map(copy));
        for (slot, Replaced { succession, .. }) in replaced.into_iter().enumerate().rev() {
            self.retire_store(number, first + slot, succession)?;
        }
        Ok(())
    }

    fn retire_store(&mut self, number: usize, slot: usize, succession: Succession) -> Result<(), Violation> {
        if succession == Succession::Contradicted {
            self.count_at(number, "a snapshot contradicts the store, which is set aside");
            return self.check_ordinary(|_| Err("a store was set aside for a snapshot of its own history".to_owned()));
        }
        if self.recovery.lineage == Lineage::Single {
            self.machine(number).volume.set_aside.remove(slot);
            return Ok(());
        }
        self.audit("while the members ran")?;
        self.machine(number).volume.set_aside.remove(slot);
        self.audit("with a store that a Raft snapshot has replaced")?;
        self.write_off();
        Ok(())
    }
}

fn compare(Salvaged { store: copy, log, .. }: Salvaged, live: &Store) -> Result<Coverage, StorageError> {
    let copy = copy.export()?;
    let live = live.export()?;
    let of_copy = coverage::Summary { log, ..coverage::summary(&copy)? };
    let of_live = coverage::summary(&live)?;
    coverage::decide(&of_copy, coverage::versions(copy), &of_live, coverage::versions(live))
}
