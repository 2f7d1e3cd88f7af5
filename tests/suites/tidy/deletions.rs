//! Only a few modules may remove or truncate files. A member's data goes only through `lifecycle/dir/removal.rs`.

use super::{Source, has_word, is_under, sources};

const DELETING: [&str; 5] = ["remove_file", "remove_dir_all", "set_len", "unlink", "unlinkat"];

/// Each of these deletes only files that it has made itself.
const OWNERS: &[&str] = &[
    // Stores and WALs as a whole, and the markers.
    "lifecycle/dir/removal",
    // The garbage of an open store or WAL.
    "store/storage",
    "store/external_sort",
    "store/mvcc/startup",
    "wal",
    "base/files",
    // A store that is still being received or restored.
    "raft/snapshot_transfer/receive",
    "snapshot",
    // Backups, by their retention rule, and the work files of a backup.
    "backup",
    // Unix sockets, and the files that a plugin has been granted.
    "api/rpc/listener",
    "external/directory",
    // Logs, caches, reports and scratch directories.
    "base/logging/rotation",
    "api/audit/writer",
    "plugin-host/cache",
    "maintenance/background/timers",
    "node/server/follow/status",
    "lifecycle/salvage",
    "lifecycle/coverage",
    "client/scratch_dir",
    "node/cli/snapshot/save",
    "plugin-tools",
    "node/cli/check",
    "undo/journal",
    "undo/resume",
];

fn deletions_of(source: &Source) -> Vec<String> {
    if source.module().is_none_or(|module| is_under(&module, OWNERS)) {
        return Vec::new();
    }
    let deleting = source.statements().filter(|(_, code)| DELETING.iter().any(|word| has_word(code, word)));
    deleting.map(|(number, _)| format!("{}:{number}: delete through `MemberDir`, with a proof", source.path)).collect()
}

#[test]
fn only_the_owners_of_files_delete_them() {
    let problems: Vec<String> = sources().iter().flat_map(deletions_of).collect();
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn a_deletion_is_seen_however_it_is_written() {
    let count = |path, text| deletions_of(&Source::of_text(path, text)).len();
    for text in ["fs::remove_dir_all(dir)?;", "use std::fs::remove_file as tidy_up;", "file.set_len(0)?;"] {
        assert_eq!(count("node/crates/lifecycle/src/rebuild.rs", text), 1, "{text}");
        assert_eq!(count("node/src/server/store.rs", text), 1, "{text}");
        assert_eq!(count("node/crates/lifecycle/src/dir/removal.rs", text), 0, "{text}");
    }
}
