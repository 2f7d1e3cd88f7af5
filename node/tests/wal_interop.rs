//! Kuorum's WAL and etcd's WAL package read each other's segments. The oracle is `tests/tools/oracle/walcheck`, which
//! `make oracle` builds.

#![expect(clippy::unwrap_used, reason = "a test stops at the first thing that fails")]

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use kuorum::log::{
    EntryKind, FileDisk, HardState, Index, Log, LogEntry, LogError, LogOptions, Metadata, Recovered, SnapshotMark,
    Term, TornTail,
};
use sha1::{Digest, Sha1};

const OPTIONS: LogOptions = LogOptions { segment_bytes: 64 * 1024, unsafe_no_fsync: true };

fn walcheck(args: &[&str]) -> String {
    let default = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/oracle");
    let directory = std::env::var_os("KUORUM_ORACLE_DIR").map_or(default, PathBuf::from);
    let binary = directory.join("walcheck");
    assert!(binary.exists(), "{} is missing: run `make oracle`, or set KUORUM_ORACLE_DIR", binary.display());
    let output = Command::new(&binary).args(args).output().unwrap();
    assert!(output.status.success(), "walcheck {args:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Formats a recovered WAL like `walcheck read`.
fn describe(recovered: &Recovered) -> String {
    let Metadata { node_id, cluster_id, .. } = recovered.metadata;
    let HardState { term, vote, commit } = recovered.hard_state;
    let voters: Vec<String> = recovered.snapshot.voters.iter().map(u64::to_string).collect();
    let mut out = format!("metadata {node_id} {cluster_id}\n");
    writeln!(out, "mark {} {} [{}]", recovered.snapshot.index, recovered.snapshot.term, voters.join(" ")).unwrap();
    writeln!(out, "state {term} {vote} {commit}").unwrap();
    for entry in &recovered.entries {
        let hash: String = kuorum_base::hex(&Sha1::digest(&entry.data));
        writeln!(out, "entry {} {} {} {} {hash}", entry.term, entry.index, entry.kind as u8, entry.data.len()).unwrap();
    }
    out
}

fn open(path: &Path) -> (Log, Recovered) {
    Log::open(Arc::new(FileDisk::open(path).unwrap()), OPTIONS).unwrap()
}

/// Appends a typical history: batches, a new leader's overwrite, snapshot marks and releases.
fn append_history(log: &mut Log, first: u64, base_term: u64) {
    let mut index = first;
    for round in 0..120_u64 {
        let term = base_term + round / 40;
        let entries: Vec<LogEntry> = (0..round % 4)
            .map(|offset| {
                let kind = [EntryKind::Normal, EntryKind::ConfChange, EntryKind::ConfChangeV2]
                    [usize::try_from(offset % 3).unwrap()];
                let length = usize::try_from((round * 37 + offset * 101) % 3000).unwrap();
                LogEntry {
                    term: Term::new(term),
                    index: Index::new(index + offset),
                    kind,
                    data: vec![u8::try_from(round).unwrap(); length].into(),
                }
            })
            .collect();
        let state = HardState { term: Term::new(term), vote: 3, commit: Index::new(index - 1) };
        log.append(&entries, Some(&state), round % 3 == 0).unwrap();
        // In every fortieth round the last entry is not committed, and the next leader overwrites it.
        index += entries.len() as u64 - u64::from(round % 40 == 39 && !entries.is_empty());
        if round % 50 == 49 {
            let mark = SnapshotMark { index: state.commit, term: state.term, voters: vec![1, 2, 3], learners: vec![] };
            log.mark_snapshot(&mark).unwrap();
            log.release_to(Index::new(index) - 30).unwrap();
        }
    }
}

#[test]
#[ignore = "needs etcd"]
fn etcd_reads_our_wal() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("wal");
    let metadata = Metadata { node_id: u64::MAX - 5, cluster_id: 12, data_dir: u64::MAX };
    let mut log = Log::create(Arc::new(FileDisk::open(&path).unwrap()), metadata, OPTIONS).unwrap();
    append_history(&mut log, 1, 1);
    drop(log);
    let theirs = walcheck(&["read", path.to_str().unwrap()]);
    assert_eq!(describe(&open(&path).1), theirs);
    assert!(theirs.lines().count() > 20, "{theirs}");
}

#[test]
#[ignore = "needs etcd"]
fn we_read_and_continue_etcds_wal() {
    for seed in 1..6 {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("wal");
        walcheck(&["write", path.to_str().unwrap(), &seed.to_string(), "400"]);
        let theirs = walcheck(&["read", path.to_str().unwrap()]);
        let (mut log, recovered) = open(&path);
        assert_eq!(describe(&recovered), theirs, "seed {seed}");
        let first = log.last_index().next();
        append_history(&mut log, first.get(), recovered.hard_state.term.get());
        drop(log);
        let theirs = walcheck(&["read", path.to_str().unwrap()]);
        assert_eq!(describe(&open(&path).1), theirs, "seed {seed}, continued");
    }
}

/// Programs outside of this workspace name these fields.
#[test]
fn the_reports_of_corruption_keep_their_public_fields() {
    let TornTail { file, offset, damage, .. } =
        TornTail { file: "0.wal".into(), offset: 8, bytes: 4, damage: "bad CRC" };
    let error = LogError::Corrupt { file, offset, damage, evidence: "a record follows".into() };
    assert!(error.to_string().contains("0.wal is corrupt at offset 8 (bad CRC)"), "{error}");
}
