//! Compares a set-aside copy with the live store. Only [`Coverage::Complete`] allows the copy's deletion.
//!
//! A child process salvages the copy, and lists its versions with their digests. So neither a panic nor a lack of
//! memory there ends the member, and the replay counts in none of its metrics. The member merges that list with its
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

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Comparison {
    /// The copy's revision, with its WAL. `None` if it could not be read.
    pub revision: Option<CopyRevision>,
    pub coverage: Coverage,
    /// Whether a later comparison may prove more, as after a read error or on a full disk.
    pub is_transient: bool,
}

impl Comparison {
    fn postponed(reason: String) -> Self {
        Self { revision: None, coverage: Coverage::Unproved(reason), is_transient: true }
    }
}

/// Compares the data directory `copy` with the live store as it is now. Blocks, and keeps the live store's present
/// files meanwhile. Works in a directory of its own below `work_dir`, which needs space for two copies of the store,
/// and removes it.
pub fn compare(copy: &Path, live: &Store, work_dir: &Path) -> Comparison {
    let scratch = work_dir.join(SCRATCH_DIR);
    // Taken first, since each compaction removes evidence.
    let compared = live.export().map_err(io::Error::other).and_then(|live| {
        remove_scratch(&scratch)?;
        std::fs::create_dir_all(&scratch)?;
        compare_in_child(copy, live, &scratch)
    });
    let compared = compared.and_then(|comparison| remove_scratch(&scratch).map(|()| comparison));
    compared.unwrap_or_else(|error| {
        // The next comparison tries again.
        remove_scratch(&scratch).ok();
        Comparison::postponed(format!("the comparison has failed: {error}"))
    })
}

fn remove_scratch(scratch: &Path) -> io::Result<()> {
    if scratch.exists() { removal::remove_dir_all(scratch) } else { Ok(()) }
}

fn compare_in_child(copy: &Path, live: StoreExport, scratch: &Path) -> io::Result<Comparison> {
    let mut command = child::command();
    command.arg(LIST_ARGUMENT).args([copy, scratch]).stdin(Stdio::null()).stderr(Stdio::null());
    let mut child = command.spawn()?;
    // The pipe is closed on return, which ends a child that still writes.
    let compared = judge(BufReader::new(child.stdout.take().expect("it is piped")), live);
    let status = child.wait()?;
    let has_crashed = status.code() == Some(101) || status.signal() == Some(Signal::ABORT.as_raw());
    if has_crashed {
        let coverage = Coverage::Unproved(format!("the process that reads the copy has crashed ({status})"));
        return Ok(Comparison { revision: None, coverage, is_transient: false });
    }
    compared
}

/// Compares a copy's listing with the live store.
fn judge(mut listing: impl BufRead, live: StoreExport) -> io::Result<Comparison> {
    let (revision, copy) = match listing::read_head(&mut listing)? {
        Head::Listed { revision, summary } => (revision, summary),
        Head::Empty => return Ok(Comparison { revision: None, coverage: Coverage::Complete, is_transient: false }),
        Head::Unread { revision, reason, is_transient } => {
            return Ok(Comparison { revision, coverage: Coverage::Unproved(reason), is_transient });
        }
    };
    // The error of a corrupt value names its key.
    let unreadable = |_| io::Error::other("the live store can't be read");
    let live_summary = summary(&live).map_err(unreadable)?;
    let live_versions = versions(live).map(|found| found.map_err(unreadable));
    let copy_versions = std::iter::from_fn(|| listing::read_version(&mut listing).transpose());
    let coverage = decide(&copy, copy_versions, &live_summary, live_versions)?;
    Ok(Comparison { revision: Some(revision), coverage, is_transient: false })
}

/// Runs the child of [`compare`] with the arguments after [`LIST_ARGUMENT`].
pub fn list_in_child(arguments: &[OsString]) -> ExitCode {
    let [copy, scratch] = arguments else { return ExitCode::FAILURE };
    child::inherit_disk_reserve(Path::new(scratch));
    throttle::lower_priority(throttle::NICENESS);
    let listed = child::attach()
        .and_then(|()| child::limit(Resource::Core, 0))
        .and_then(|()| list(Path::new(copy), Path::new(scratch), BufWriter::new(io::stdout().lock())));
    if listed.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn list(copy: &Path, scratch: &Path, mut out: impl Write) -> io::Result<()> {
    let unread =
        |revision, reason: &str, is_transient| Head::Unread { revision, reason: reason.to_owned(), is_transient };
    let Salvage { store, placeholder, findings } = match salvage::salvage(&SalvageSource::set_aside(copy), scratch) {
        Ok(salvage) => salvage,
        Err(SalvageError::NoData(_)) if copy.is_dir() => return listing::write_head(&mut out, &Head::Empty),
        Err(error) if error.is_no_space() => {
            return listing::write_head(&mut out, &unread(None, "the disk has no space for the comparison", true));
        }
        Err(error) => return listing::write_head(&mut out, &unread(None, &error.to_string(), error.is_transient())),
    };
    let revision = match (findings.replay.exact_through, &findings.wal_fault) {
        (Some(_), _) => CopyRevision::Estimated(findings.revision.0),
        (None, Some(WalFault::LostEnd(_))) => CopyRevision::AtLeast(findings.revision.0),
        (None, _) => CopyRevision::Exact(findings.revision.0),
    };
    if findings.has_read_errors {
        return listing::write_head(&mut out, &unread(Some(revision), "the disk fails reads of the copy", true));
    }
    if !findings.other_stores.is_empty() || findings.wal_fault == Some(WalFault::Foreign) {
        let reason = "the copy has several stores, or a WAL that does not continue its store";
        return listing::write_head(&mut out, &unread(Some(revision), reason, false));
    }
    let export = store.export().map_err(io::Error::other)?;
    let summary = summary(&export).map_err(io::Error::other)?.with_findings(&findings);
    listing::write_head(&mut out, &Head::Listed { revision, summary })?;
    for version in listing::versions_without(export, Some(placeholder)) {
        listing::write_version(&mut out, &version.map_err(io::Error::other)?)?;
    }
    listing::write_end(&mut out)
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
        let judged = |live: &Store| judge(&listed(&copy)[..], live.export().unwrap()).unwrap();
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
        assert!((0..listing.len()).all(|cut| judge(&listing[..cut], later.export().unwrap()).is_err()));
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
        let compared = judge(&listed(copy.path())[..], fork.export().unwrap()).unwrap();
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
