//! Compares a set-aside copy with the live store. Only [`Coverage::Complete`] allows the copy's deletion.
//!
//! A *set-aside copy* is the former data of a member, which a rebuild has kept. The *live store* is the member's
//! present store. The copy is *covered* if the live store has everything that the copy holds.
//!
//! A child process salvages the copy, and lists its versions with their digests. So a panic or an out-of-memory kill
//! there does not end the member, and the replay does not count in its metrics. The member merges that list with its
//! own, see [`decide`].

mod decision;
mod listing;

use std::ffi::OsString;
use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{ExitCode, Stdio};

use kuorum_base::child;
use kuorum_base::clock::throttle;
use kuorum_base::files::removal;
use kuorum_member::member_state::{CopyRevision, Coverage};
use kuorum_store::mvcc::{Store, StoreExport};
use rustix::process::{Resource, Signal};

pub use self::decision::{Content, Settings, Summary, Version, decide};
use self::listing::Head;
pub use self::listing::{summary, versions};
use crate::salvage::{self, Salvage, SalvageError, SalvageSource, WalFault};

/// The hidden first argument that makes the binary list a copy.
pub const LIST_ARGUMENT: &str = "list-set-aside";
/// The directory of the salvaged store, below the caller's.
const SCRATCH_DIR: &str = "comparison";
/// The exit code of a Rust process that has panicked.
const PANIC_EXIT_CODE: i32 = 101;

/// The result of comparing a set-aside copy with the live store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Comparison {
    /// The copy's revision, with its WAL. `None` if it could not be read.
    pub revision: Option<CopyRevision>,
    pub coverage: Coverage,
    /// Whether a later comparison may prove more, as after a read error or on a full disk.
    pub is_transient: bool,
}

impl Comparison {
    /// Returns a result that proves nothing, and asks for a later comparison.
    fn postponed(reason: String) -> Self {
        Self { revision: None, coverage: Coverage::Unproved(reason), is_transient: true }
    }
}

/// Compares the data directory `copy` with the live store as it is now. A failure gives [`Coverage::Unproved`].
///
/// The call blocks, and keeps the live store's present files meanwhile. It works in a directory of its own below
/// `work_dir`, which needs disk space for two copies of the store, and removes that directory.
pub fn compare(copy: &Path, live: &Store, work_dir: &Path) -> Comparison {
    let scratch = work_dir.join(SCRATCH_DIR);
    match compare_in_scratch(copy, live, &scratch) {
        Ok(comparison) => comparison,
        Err(error) => {
            // If this fails too, the next comparison removes the directory.
            remove_scratch(&scratch).ok();
            Comparison::postponed(format!("the comparison with the cluster's data failed: {error}"))
        }
    }
}

/// Creates `scratch`, compares the copy with the live store there, and removes `scratch` after a success.
fn compare_in_scratch(copy: &Path, live: &Store, scratch: &Path) -> io::Result<Comparison> {
    // The export is taken first, since each compaction removes evidence.
    let live = live.export().map_err(io::Error::other)?;
    remove_scratch(scratch)?;
    std::fs::create_dir_all(scratch)?;

    let comparison = compare_in_child(copy, live, scratch)?;
    remove_scratch(scratch)?;
    Ok(comparison)
}

/// Removes the scratch directory of a comparison, if it exists.
fn remove_scratch(scratch: &Path) -> io::Result<()> {
    if !scratch.exists() {
        return Ok(());
    }
    assert!(scratch.ends_with(SCRATCH_DIR), "{} is not the scratch directory of a comparison", scratch.display());
    removal::remove_dir_all(scratch)
}

/// Starts a child process that lists the copy, and compares its output with the live store.
fn compare_in_child(copy: &Path, live: StoreExport, scratch: &Path) -> io::Result<Comparison> {
    let mut command = child::command();
    command.arg(LIST_ARGUMENT).args([copy, scratch]).stdin(Stdio::null()).stderr(Stdio::null());
    let mut child = command.spawn()?;

    // The pipe is closed on return, which ends a child that still writes.
    let listing = BufReader::new(child.stdout.take().expect("the child's output is piped"));
    let comparison = compare_listing(listing, live);
    let status = child.wait()?;

    // The same copy would crash the child again, so this result is final.
    let has_crashed = status.code() == Some(PANIC_EXIT_CODE) || status.signal() == Some(Signal::ABORT.as_raw());
    if has_crashed {
        let coverage = Coverage::Unproved(format!("the process that reads the copy crashed ({status})"));
        return Ok(Comparison { revision: None, coverage, is_transient: false });
    }
    comparison
}

/// Compares a copy's listing with the live store. Fails if the listing is truncated, or the live store can't be read.
fn compare_listing(mut listing: impl BufRead, live: StoreExport) -> io::Result<Comparison> {
    let (revision, copy_summary) = match listing::read_head(&mut listing)? {
        Head::Listed { revision, summary } => (revision, summary),
        Head::Empty => return Ok(Comparison { revision: None, coverage: Coverage::Complete, is_transient: false }),
        Head::Unread { revision, reason, is_transient } => {
            return Ok(Comparison { revision, coverage: Coverage::Unproved(reason), is_transient });
        }
    };

    // The cause is dropped, since the error of a corrupt value names its key.
    let unreadable = |_| io::Error::other("this member's current store can't be read");
    let live_summary = summary(&live).map_err(unreadable)?;
    let live_versions = versions(live).map(|found| found.map_err(unreadable));
    let copy_versions = std::iter::from_fn(|| listing::read_version(&mut listing).transpose());

    let coverage = decide(&copy_summary, copy_versions, &live_summary, live_versions)?;
    Ok(Comparison { revision: Some(revision), coverage, is_transient: false })
}

/// Runs as the child process of [`compare`]: writes the listing of a copy to standard output. `arguments` are those
/// after [`LIST_ARGUMENT`].
pub fn list_in_child(arguments: &[OsString]) -> ExitCode {
    let [copy, scratch] = arguments else { return ExitCode::FAILURE };
    let copy = Path::new(copy);
    let scratch = Path::new(scratch);

    child::inherit_disk_reserve(scratch);
    throttle::lower_priority(throttle::NICENESS);
    if child::attach().is_err() || child::limit(Resource::Core, 0).is_err() {
        return ExitCode::FAILURE;
    }

    match list(copy, scratch, BufWriter::new(io::stdout().lock())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

/// Salvages `copy` into `scratch`, and writes its listing to `out`. If the copy is empty or can't be compared, the
/// listing has only a head that says so.
fn list(copy: &Path, scratch: &Path, mut out: impl Write) -> io::Result<()> {
    let Salvage { store, placeholder, findings } = match salvage::salvage(&SalvageSource::set_aside(copy), scratch) {
        Ok(salvage) => salvage,
        Err(error) => return listing::write_head(&mut out, &head_of_failure(copy, &error)),
    };

    let revision = if findings.replay.exact_through.is_some() {
        CopyRevision::Estimated(findings.revision.0)
    } else if matches!(findings.wal_fault, Some(WalFault::LostEnd(_))) {
        CopyRevision::AtLeast(findings.revision.0)
    } else {
        CopyRevision::Exact(findings.revision.0)
    };

    // Data that the salvage has not read may hold writes, so a listing would prove nothing.
    if findings.has_read_errors {
        let reason = "the disk returns read errors for the copy".to_owned();
        return listing::write_head(&mut out, &Head::Unread { revision: Some(revision), reason, is_transient: true });
    }
    if !findings.other_stores.is_empty() || findings.wal_fault == Some(WalFault::Foreign) {
        let reason = "the copy has several stores, or a WAL that does not belong to its store".to_owned();
        return listing::write_head(&mut out, &Head::Unread { revision: Some(revision), reason, is_transient: false });
    }

    let export = store.export().map_err(io::Error::other)?;
    let summary = summary(&export).map_err(io::Error::other)?.with_findings(&findings);
    listing::write_head(&mut out, &Head::Listed { revision, summary })?;
    for version in listing::versions_with_losses(export, Some(placeholder)) {
        listing::write_version(&mut out, &version.map_err(io::Error::other)?)?;
    }
    listing::write_end(&mut out)
}

/// Returns the head of the listing for a copy whose salvage failed.
fn head_of_failure(copy: &Path, error: &SalvageError) -> Head {
    if matches!(error, SalvageError::NoData(_)) && copy.is_dir() {
        return Head::Empty;
    }
    if error.is_no_space() {
        let reason = "the disk has no space for the comparison".to_owned();
        return Head::Unread { revision: None, reason, is_transient: true };
    }
    Head::Unread { revision: None, reason: error.to_string(), is_transient: error.is_transient() }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::sync::Arc;

    use kuorum_proto::etcdserverpb::PutRequest;
    use kuorum_state::apply::EntryOrigin;
    use kuorum_state::cluster::{ClusterId, MemberId, MemberIdentity};
    use kuorum_state::command::{AdmissionStamp, Command};
    use kuorum_store::mvcc::filter::CompactionFloor;
    use kuorum_store::mvcc::{self, LastApplied, MvccOptions};
    use kuorum_store::storage::Storage;
    use kuorum_wal::{EntryKind, FileDisk, Index, Log, LogEntry, LogOptions, Metadata, Term};

    use super::*;
    use crate::recovery;

    /// Makes a data directory whose WAL puts these keys, and whose store has applied the first `applied` of them.
    fn member(dir: &Path, keys: &str, applied: usize) -> Store {
        let term = Term::new(2);
        let disk = FileDisk::open(&dir.join("member/wal")).unwrap();
        let entry = |(key, index): (char, u64)| {
            let put = PutRequest {
                key: key.to_string().into(),
                value: format!("value of {key}").into(),
                ..Default::default()
            };
            let data = Command::Put(put).encode(0, AdmissionStamp::default());
            LogEntry { term, index: Index::new(index), kind: EntryKind::Normal, data }
        };
        let entries: Vec<_> = keys.chars().zip(1..).map(entry).collect();
        let options = LogOptions { segment_bytes: 64 << 10, ..LogOptions::default() };
        let mut log =
            Log::create(Arc::new(disk), Metadata { node_id: 1, cluster_id: 2, data_dir: 3 }, options).unwrap();
        entries.chunks(1).for_each(|entry| drop(log.append(entry, None, true).unwrap()));
        let floor = CompactionFloor::new();
        let storage = Storage::open(&dir.join("member/store"), floor.filters()).unwrap();
        let (store, mut writer, start) =
            mvcc::open(storage, floor, MvccOptions::new(dir.join("member/index"), 9)).unwrap();
        let identity = MemberIdentity { cluster_id: ClusterId(2), member_id: MemberId(1) };
        recovery::bootstrap_store(&store, &mut writer, identity, Vec::new(), start).unwrap();
        let (mut applier, _) = recovery::applier(&store, writer, 1).unwrap();
        entries.into_iter().take(applied).for_each(|entry| drop(applier.apply(entry, EntryOrigin::Remote).unwrap()));
        applier.commit(LastApplied { index: Index::new(applied as u64), term }).unwrap();
        store.persist().unwrap();
        store
    }

    fn corrupt(copy: &Path, value: &[u8]) {
        let segment = copy.join("member/wal/0000000000000000-0000000000000000.wal");
        let mut bytes = fs::read(&segment).unwrap();
        let at = bytes.windows(value.len()).position(|found| found == value).unwrap();
        bytes[at] ^= 1;
        fs::write(segment, bytes).unwrap();
    }

    fn listed(copy: &Path) -> Vec<u8> {
        let scratch = tempfile::tempdir().unwrap();
        let mut listing = Vec::new();
        list(copy, scratch.path(), &mut listing).unwrap();
        listing
    }

    #[test]
    fn the_store_and_the_wal_of_a_corrupt_copy_are_compared() {
        let dir = tempfile::tempdir().unwrap();
        let copy = dir.path().join("copy");
        drop(member(&copy, "abcd", 2));
        let [later, fork] = ["abcde", "abcxd"].map(|keys| member(&dir.path().join(keys), keys, 5));
        let judged = |live: &Store| compare_listing(&listed(&copy)[..], live.export().unwrap()).unwrap();
        for lost in ["keyspaces/1/tables", "keyspaces/3", "."] {
            assert_eq!(
                judged(&later),
                Comparison {
                    revision: Some(CopyRevision::Exact(5)),
                    coverage: Coverage::Complete,
                    is_transient: false
                }
            );
            assert!(
                matches!(judged(&fork).coverage, Coverage::Lacking(text) if text.contains("keys differ")),
                "{lost}"
            );
            fs::remove_dir_all(copy.join("member/store").join(lost).components().as_path()).unwrap();
        }
        let listing = listed(&copy);
        assert!((0..listing.len()).all(|cut| compare_listing(&listing[..cut], later.export().unwrap()).is_err()));
        fs::remove_dir_all(copy.join("member/wal")).unwrap();
        assert_eq!(judged(&fork).coverage, Coverage::Complete);
        std::os::unix::fs::symlink(dir.path().join("unmounted"), copy.join("member/wal")).unwrap();
        assert!(matches!(judged(&later), Comparison { coverage: Coverage::Unproved(_), is_transient: true, .. }));
    }

    #[test]
    fn a_copy_whose_last_record_is_corrupt_is_kept() {
        let copy = tempfile::tempdir().unwrap();
        let live = tempfile::tempdir().unwrap();
        drop(member(copy.path(), "abc", 1));
        corrupt(copy.path(), b"value of c");
        let fork = member(live.path(), "abx", 3);
        let compared = compare_listing(&listed(copy.path())[..], fork.export().unwrap()).unwrap();
        assert!(matches!(compared.coverage, Coverage::Unproved(_)), "{compared:?}");
        assert_eq!(compared.revision, Some(CopyRevision::AtLeast(3)));
    }

    #[test]
    fn a_revision_after_a_lost_entry_is_an_estimate() {
        let copy = tempfile::tempdir().unwrap();
        drop(member(copy.path(), "abcde", 1));
        corrupt(copy.path(), b"value of b");
        let head = listing::read_head(&mut &listed(copy.path())[..]).unwrap();
        assert!(matches!(head, Head::Listed { revision: CopyRevision::Estimated(6), .. }));
    }
}
