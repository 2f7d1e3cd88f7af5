use std::collections::BTreeMap;

use kuorum_policy::backup_id::BackupKind;
use sha2::{Digest as _, Sha256};

use super::*;
use crate::history::segments::tests::segment;
use crate::restore::tests::{name, object};
use crate::target::{Download, ObjectMeta, Target, TargetError, Upload, UploadReceipt};

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Quirk {
    #[default]
    None,
    /// It deletes each object that is opened.
    Vanishing,
    Corrupting,
    Full,
    Locked,
    /// Another copy stores each object first.
    Outrun,
}

#[derive(Clone, Default)]
struct Memory {
    objects: BTreeMap<String, (ObjectMeta, Vec<u8>)>,
    quirk: Quirk,
    /// The objects that appear after the next listing.
    late: Vec<ObjectMeta>,
    announced_removals: usize,
    downloads: usize,
}

struct MemoryUpload<'a>(&'a mut Memory, ObjectMeta, Vec<u8>);

struct MemoryDownload(Vec<u8>);

fn refusal(text: &str) -> TargetError {
    TargetError::Permanent(text.to_owned())
}

impl Target for Memory {
    fn begin(&mut self, meta: &ObjectMeta) -> Result<Box<dyn Upload + '_>, TargetError> {
        assert!(!self.objects.contains_key(&meta.id), "{} is overwritten", meta.id);
        if self.quirk == Quirk::Full {
            return Err(refusal("full"));
        }
        Ok(Box::new(MemoryUpload(self, meta.clone(), Vec::new())))
    }

    fn list(&mut self) -> Result<Vec<ListedObject>, TargetError> {
        let listed = |(meta, bytes): &(ObjectMeta, Vec<u8>)| ListedObject {
            meta: meta.clone(),
            bytes: bytes.len() as u64,
            is_complete: true,
        };
        let objects = self.objects.values().map(listed).collect();
        std::mem::take(&mut self.late).into_iter().for_each(|meta| self.add(meta));
        Ok(objects)
    }

    fn open(&mut self, id: &str) -> Result<Box<dyn Download + '_>, TargetError> {
        self.downloads += 1;
        if self.quirk == Quirk::Vanishing {
            self.objects.remove(id);
        }
        Ok(Box::new(MemoryDownload(self.objects.get(id).ok_or_else(|| refusal("no such backup"))?.1.clone())))
    }

    fn remove(&mut self, id: &str) -> Result<(), TargetError> {
        if self.quirk == Quirk::Locked {
            return Err(refusal("locked"));
        }
        self.objects.remove(id);
        Ok(())
    }

    fn expect_removals(&mut self) {
        self.announced_removals += 1;
    }
}

impl Upload for MemoryUpload<'_> {
    fn write(&mut self, chunk: &[u8]) -> Result<(), TargetError> {
        self.2.extend_from_slice(chunk);
        Ok(())
    }

    fn finish(self: Box<Self>, _: [u8; 32]) -> Result<UploadReceipt, TargetError> {
        let Self(target, meta, mut bytes) = *self;
        bytes[0] ^= u8::from(target.quirk == Quirk::Corrupting);
        let receipt = UploadReceipt { bytes: bytes.len() as u64, location: String::new() };
        target.objects.insert(meta.id.clone(), (meta, bytes));
        if target.quirk == Quirk::Outrun { Err(refusal("it exists")) } else { Ok(receipt) }
    }

    fn abort(self: Box<Self>) {}
}

impl Download for MemoryDownload {
    fn read(&mut self, max: usize) -> Result<Vec<u8>, TargetError> {
        Ok(self.0.drain(..max.min(self.0.len())).collect())
    }
}

impl Memory {
    /// Backups of one branch, ten minutes apart. Each letter is a full one or an increment.
    fn with(kinds: &str) -> Self {
        let (mut memory, mut last) = (Self::default(), None::<String>);
        for (number, letter) in (1_u64..).zip(kinds.chars()) {
            let kind = if letter == 'f' { BackupKind::Full } else { BackupKind::Increment };
            let id = name(number * 10, number.cast_signed(), kind);
            let mut meta = object(&id, last.as_deref().filter(|_| letter == 'i')).meta;
            meta.revision = number.cast_signed();
            (meta.raft_index, meta.format) = (number * 10, "a+h1".to_owned());
            memory.add(meta);
            last = Some(id);
        }
        memory
    }

    fn add(&mut self, meta: ObjectMeta) {
        let bytes = [meta.id.as_bytes(), &Sha256::digest(&meta.id)].concat();
        self.objects.insert(meta.id.clone(), (meta, bytes));
    }

    fn without(mut self, revisions: &[i64]) -> Self {
        self.objects.retain(|id, _| BackupId::parse(id).is_none_or(|name| !revisions.contains(&name.revision.0)));
        self
    }

    /// Adds the tail segments between these entries.
    fn with_segments(mut self, ends: &[u64]) -> Self {
        ends.windows(2).for_each(|pair| self.add(segment(pair[0], pair[1]).meta));
        self
    }

    fn with_quirk(self, quirk: Quirk) -> Self {
        Self { quirk, ..self }
    }

    fn bytes_of(&mut self, position: usize) -> &mut Vec<u8> {
        &mut self.objects.values_mut().nth(position).unwrap().1
    }

    fn revisions(&self) -> Vec<i64> {
        self.objects.keys().filter_map(|id| Some(BackupId::parse(id)?.revision.0)).collect()
    }

    fn contents(&self) -> Vec<&Vec<u8>> {
        self.objects.values().map(|(_, bytes)| bytes).collect()
    }
}

fn check_with(source: &mut Memory, destination: &mut Memory, keep_minutes: Option<u64>, on: OnCall<'_>) -> CopyReport {
    let settings = CopySettings { keep_ms: keep_minutes.map(|minutes| minutes * 60_000), copies_tail: true };
    Copier::new(CopyLocation::Plugin(source), CopyLocation::Plugin(destination), settings).run(on)
}

fn check(source: &mut Memory, destination: &mut Memory, keep_minutes: Option<u64>) -> CopyReport {
    check_with(source, destination, keep_minutes, &|_| true)
}

#[test]
fn a_corrupt_or_missing_backup_is_named_and_stops_only_its_chain() {
    let (mut source, mut destination) = (Memory::with("fiifiifi"), Memory::default());
    source.bytes_of(1)[0] ^= 1;
    source.objects.retain(|id, _| !id.contains("-r4-"));
    let CopyReport { faults, failures, .. } = check(&mut source, &mut destination, None);
    assert_eq!((destination.revisions(), faults.len(), failures.len()), (vec![1, 7, 8], 2, 0), "{faults:?}");
    assert!(faults[0].contains("r2-increment is corrupt") && faults[1].contains("r4-full is missing"), "{faults:?}");
}

#[test]
fn a_marker_shows_a_changed_byte_in_an_encrypted_backup() {
    let ciphertext = include_bytes!("../../testdata/encrypted-backups/20261226T010418482Z-r3-increment/backup");
    let mut source = Memory::with("f");
    let (meta, bytes) = source.objects.values_mut().next().unwrap();
    meta.format += crate::target::ENCRYPTED_SUFFIX;
    *bytes = ciphertext.to_vec();
    let mut marker = object(&meta.id.replace("-full", "-sha256-proof"), Some(&meta.id)).meta;
    marker.format = format!("json{}", crate::format::hash_part(&kuorum_base::hex(&Sha256::digest(ciphertext))));
    source.add(marker);
    assert_eq!(check(&mut source, &mut Memory::default(), None).copied.len(), 1);

    *source.bytes_of(0).last_mut().unwrap() ^= 1;
    let report = check(&mut source, &mut Memory::default(), None);
    assert!(report.copied.is_empty() && report.faults[0].contains("is corrupt in the source"), "{report:?}");
}

/// Adds a marker to the first backup. `id_end` gives its kind.
fn with_marker(mut memory: Memory, id_end: &str, format: &str, content: &str) -> Memory {
    let base = memory.objects.keys().next().unwrap();
    let mut meta = object(&base.replace("-full", id_end), Some(base)).meta;
    meta.format = format.to_owned();
    memory.objects.insert(meta.id.clone(), (meta, content.into()));
    memory
}

#[test]
fn a_damaged_verification_marker_gives_only_a_warning() {
    let with_content = |content| with_marker(Memory::with("fi"), "-proof", "json", content);
    for (mut source, mut destination) in
        [(with_content("{"), Memory::default()), (with_content("{ }"), with_content("{}"))]
    {
        let report = check(&mut source, &mut destination, None);
        assert!(report.faults.is_empty() && report.failures.is_empty(), "{report:?}");
        assert!(report.warnings.last().unwrap().contains("No restore needs it"), "{report:?}");
        assert_eq!(report.newest.unwrap().revision, 2);
    }
}

#[test]
fn a_damaged_marker_of_a_move_is_a_fault_until_the_source_has_caught_up() {
    // The other target reaches the Raft index 15, which lies between the two backups.
    let faults = |kinds| {
        let mut source = with_marker(Memory::with(kinds), "-moved-proof", "json+b1+if", "{");
        check(&mut source, &mut Memory::default(), None).faults.len()
    };
    assert_eq!(["f", "fi"].map(faults), [1, 0]);
}

#[test]
fn a_backup_that_the_source_deletes_meanwhile_is_no_failure() {
    let report = check(&mut Memory::with("fifi").with_quirk(Quirk::Vanishing), &mut Memory::with("f"), None);
    assert!(report.failures.is_empty() && report.copied.is_empty(), "{report:?}");
}

#[test]
fn a_bad_copy_is_removed_and_that_of_another_process_is_accepted() {
    let (mut source, mut destination) = (Memory::with("fifi"), Memory::default().with_quirk(Quirk::Corrupting));
    let failures = check(&mut source, &mut destination, None).failures;
    assert!(failures.len() == 2 && failures[0].ends_with("that copy is removed"), "{failures:?}");
    assert!(destination.objects.is_empty());
    destination.quirk = Quirk::Outrun;
    assert_eq!(check(&mut source, &mut destination, None).failures, [""; 0]);
    assert_eq!(destination.contents(), source.contents());
}

#[test]
fn a_run_that_is_stopped_at_any_call_is_completed_by_the_next() {
    let mut source = Memory::with("fif");
    for calls in 0..40 {
        let (mut destination, left) = (Memory::default().with_quirk(Quirk::Corrupting), std::cell::Cell::new(calls));
        check_with(&mut source, &mut destination, None, &|_| left.replace(left.get() - 1) > 0);
        destination.quirk = Quirk::None;
        assert_eq!(check(&mut source, &mut destination, None).failures, [""; 0]);
        assert_eq!(destination.contents(), source.contents(), "{calls} calls");
    }
}

#[test]
fn a_corrupt_copy_is_replaced_only_by_an_intact_one() {
    let (mut source, mut destination) = (Memory::with("fi"), Memory::with("fi"));
    destination.bytes_of(0).pop();
    let corrupt = destination.clone();
    source.bytes_of(0)[0] ^= 1;
    assert_eq!(check(&mut source, &mut destination, None).faults.len(), 1);
    assert_eq!(destination.contents(), corrupt.contents());
    source.bytes_of(0)[0] ^= 1;
    assert_eq!(check(&mut source, &mut destination, None).copied.len(), 1);
    assert_eq!(destination.contents(), source.contents());
}

#[test]
fn nothing_is_deleted_unless_the_source_has_something_new() {
    let mut destination = Memory::with("fifififi");
    assert!(
        check(&mut Memory::default(), &mut destination, Some(1)).failures[0].starts_with("the source has no backup")
    );
    assert_eq!(check(&mut destination.clone(), &mut destination, Some(1)).held, 2);
    assert_eq!(destination.revisions().len(), 8);
    let mut source = Memory::with("fififififi");
    destination.quirk = Quirk::Locked;
    assert!(check(&mut Memory::with("fifififif"), &mut destination, Some(1)).warnings[1].ends_with("locked"));
    assert_eq!(destination.revisions().len(), 9);
    destination.quirk = Quirk::Full;
    assert_eq!(check(&mut source, &mut destination, Some(1)).failures.len(), 1);
    assert_eq!(destination.revisions(), [5, 6, 7, 8, 9], "a full destination gets disk space");
    destination.quirk = Quirk::None;
    check(&mut source, &mut destination, Some(1));
    assert_eq!(destination.revisions(), [5, 6, 7, 8, 9, 10]);
}

#[test]
fn tail_segments_are_copied_until_a_backup_covers_them() {
    let (mut source, mut destination) = (Memory::with("f"), Memory::default());
    [segment(5, 10), segment(10, 15), segment(15, 25)].into_iter().for_each(|segment| source.add(segment.meta));
    assert_eq!(check(&mut source, &mut destination, None).copied_segments, 2);
    let report = check(&mut Memory::with("fi"), &mut destination, None);
    assert_eq!(report.removed_segments, 0, "a restore may have listed them");
    let report = check(&mut Memory::with("fii"), &mut destination, None);
    assert_eq!((report.removed_segments, destination.objects.len()), (1, 4));
}

#[test]
fn the_removal_of_many_tail_segments_is_announced() {
    for (ends, announced) in [(&[10, 11, 12][..], 0), (&[10, 11, 12, 13, 14], 1)] {
        let mut destination = Memory::with("fi").with_segments(ends);
        let report = check(&mut Memory::with("fii"), &mut destination, None);
        assert_eq!((report.removed_segments, destination.announced_removals), (ends.len() - 1, announced));
    }
}

#[test]
fn swapped_arguments_delete_nothing_and_bring_back_only_what_is_needed() {
    let mut primary = Memory::with("fifififififi").without(&[1, 2, 3, 6]).with_segments(&[10, 15]);
    let report = check(&mut Memory::with("fifififi"), &mut primary, None);
    assert_eq!(primary.revisions(), [3, 4, 5, 6, 7, 8, 9, 10, 11, 12]);
    assert!(report.warnings[1].contains("revision 12 against 8: are the two swapped?"), "{report:?}");
    let mut primary = primary.without(&[8]);
    let report = check(&mut Memory::with("fifififi"), &mut primary, Some(1));
    assert_eq!((report.copied.len(), report.deleted.len(), report.removed_segments), (1, 0, 0), "{report:?}");
}

#[test]
fn a_faster_copy_is_not_taken_for_swapped_arguments() {
    let (mut source, mut destination) = (Memory::with("f"), Memory::with("fi"));
    source.late.push(destination.objects.values().last().unwrap().0.clone());
    assert_eq!(check(&mut source, &mut destination, None).warnings.len(), 1, "only that of the age");
}

#[test]
fn a_branch_that_the_source_does_not_have_is_left_alone() {
    let (mut source, mut destination) = (Memory::default(), Memory::with("ffffffff"));
    let mut meta = object(&name(5, 77, BackupKind::Full), None).meta;
    meta.format = "a+h2".to_owned();
    source.add(meta);
    let report = check(&mut source, &mut destination, Some(1));
    assert_eq!((destination.objects.len(), report.held, report.newest.unwrap().revision), (9, 0, 77));
}

#[test]
fn a_hole_in_the_tail_is_reported_once_and_ends_the_newest_copy() {
    let missing = Memory::with("f").with_segments(&[10, 12]).with_segments(&[14, 16]);
    let mut corrupt = Memory::with("f").with_segments(&[10, 12, 14, 16]);
    corrupt.bytes_of(2)[0] ^= 1;
    for mut source in [missing, corrupt] {
        let (mut destination, settings) = (Memory::default(), CopySettings { keep_ms: None, copies_tail: true });
        let mut copier =
            Copier::new(CopyLocation::Plugin(&mut source), CopyLocation::Plugin(&mut destination), settings);
        let [first, second] = [(); 2].map(|()| copier.run(&|_| true));
        assert!(first.faults.last().unwrap().starts_with("the tail has a hole after revision 12"), "{first:?}");
        assert_eq!((first.newest.unwrap().revision, second.newest.unwrap().revision, second.faults.len()), (12, 12, 0));
    }
}

#[test]
fn a_hole_that_a_backup_covers_meanwhile_is_no_fault() {
    let mut source = Memory::with("f").with_segments(&[20, 25]);
    source.late.push(Memory::with("fi").objects.into_values().last().unwrap().0);
    let report = check(&mut source, &mut Memory::default(), None);
    assert_eq!((report.faults.len(), report.copied.len(), report.newest.unwrap().revision), (0, 2, 25), "{report:?}");
}

#[test]
fn a_broken_chain_that_the_source_no_longer_has_is_reported() {
    let mut source = Memory::with("fiifi").without(&[1, 2, 3]);
    let faults = check(&mut source, &mut Memory::with("fiifi").without(&[1]), None).faults;
    assert!(matches!(&faults[..], [only] if only.contains("r1-full is missing at the destination")), "{faults:?}");
}

#[test]
fn a_corrupt_base_that_is_deleted_is_copied_again() {
    let (mut source, mut destination) = (Memory::with("fii"), Memory::with("fii").without(&[1]));
    assert_eq!(check(&mut source, &mut destination, None).faults, [""; 0]);
    assert_eq!(destination.contents(), source.contents());
}

#[test]
fn older_chains_go_only_when_the_newest_is_intact() {
    let mut rotten = Memory::with("fifififi");
    rotten.bytes_of(6)[0] ^= 1;
    let (source, mut destination) = (Memory::with("fifififii"), rotten.clone());
    let report = check(&mut source.clone().without(&[7]), &mut destination, Some(1));
    assert_eq!((report.deleted.len(), report.held, report.newest.unwrap().revision), (0, 4, 6), "{report:?}");
    assert!(report.faults[0].contains("r7-full is corrupt at the destination"), "{report:?}");
    assert_eq!(check(&mut source.clone(), &mut rotten, Some(1)).deleted.len(), 4);
    assert_eq!(rotten.contents(), source.contents()[4..]);
}

#[test]
fn an_encrypted_copy_in_a_plugin_is_compared_with_its_original_before_a_deletion() {
    let encrypted = |kinds| {
        let mut memory = Memory::with(kinds);
        let (meta, bytes) = memory.objects.values_mut().nth(6).unwrap();
        meta.format += ".age";
        *bytes = include_bytes!("../../testdata/encrypted-backups/20261226T010418482Z-r3-increment/backup").to_vec();
        memory
    };
    let (mut source, mut intact, mut rotten) = (encrypted("fifififii"), encrypted("fifififi"), encrypted("fifififi"));
    *rotten.bytes_of(6).last_mut().unwrap() ^= 1;
    let report = check(&mut source, &mut rotten, Some(1));
    assert!(report.deleted.is_empty() && report.faults[0].contains("r7-full differs from its copy"), "{report:?}");
    assert_eq!(check(&mut source, &mut intact, Some(1)).deleted.len(), 4);
}

#[test]
fn a_destination_that_refuses_deletions_is_not_read_back_again_and_again() {
    let downloads = |runs| {
        let (mut source, mut destination) =
            (Memory::with("fifififii"), Memory::with("fifififi").with_quirk(Quirk::Locked));
        source.late.push(Memory::with("fifififiii").objects.into_values().last().unwrap().0);
        let settings = CopySettings { keep_ms: Some(60_000), copies_tail: true };
        let mut copier =
            Copier::new(CopyLocation::Plugin(&mut source), CopyLocation::Plugin(&mut destination), settings);
        (0..runs).for_each(|_| assert_eq!(copier.run(&|_| true).copied.len(), 1));
        destination.downloads
    };
    assert_eq!(downloads(2) - downloads(1), 2, "the last two increments");
}
