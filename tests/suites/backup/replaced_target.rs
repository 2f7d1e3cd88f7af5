//! The marker in a backup target that another has replaced.

use std::fs;

use kuorum_tests::cluster::Cluster;
use kuorum_tests::eventually;
use kuorum_tests::plugin_command::{ask, backup, kuorum};
use kuorum_tests::plugin_file::golden_path;
use kuorum_tests::subject::Subject;

use crate::plugin::workbench::Workbench;
use crate::plugin::{POLL, load, put};

async fn await_marker(place: &str, successor: &str) {
    eventually!(every = POLL, backup(&["list", place]).err.contains(successor), "{:?}", backup(&["list", place]));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_restore_from_a_replaced_target_names_its_successor() {
    let home = Workbench::new();
    let [old, new, copy] = ["old", "new", "copy"].map(|name| home.path(name));
    for dir in [&old, &new, &copy] {
        fs::create_dir(dir).unwrap();
    }
    let flags = [&format!("--backup-to={old}")[..], &format!("--plugin-dirs=new={new}")];
    let mut cluster = Cluster::started(&Subject::kuorum(), 1, &flags).await;
    let endpoint = cluster.members[0].endpoint();
    let back_up = || kuorum(&["backup", "now", "--endpoints", &endpoint]);
    put(&cluster, 0, "key", "before").await.unwrap();
    back_up();
    load(&cluster, 0, &golden_path("backup-dir"), &["--files", "backups=new"]).json();

    // The old place is away at the change, and comes back while the member is down.
    fs::rename(&old, home.path("away")).unwrap();
    ask(&cluster.members[0], &["activate", "backup-dir"]).json();
    put(&cluster, 0, "key", "after").await.unwrap();
    back_up();
    cluster.members[0].wait_for_log("the former backup target can't be marked");
    cluster.members[0].kill();
    fs::rename(home.path("away"), &old).unwrap();
    cluster.members[0].start_ready().await;
    await_marker(&old, &new).await;

    assert!(backup(&["verify", &old]).refusal().contains(&new));
    assert!(kuorum(&["backup", "copy", &old, &copy]).err.contains(&new));
    let restore = ["restore", "--from", &copy, "--data-dir", &home.path("restored")];
    let refused = backup(&restore);
    assert!(refused.refusal().contains(&new), "{refused:?}");
    let (_, advice) = refused.refusal().rsplit_once(", add ").unwrap();
    let restored = backup(&Vec::from_iter(restore.into_iter().chain(advice.split_whitespace())));
    assert!(restored.code == 0 && restored.err.contains(&new), "{restored:?}");

    ask(&cluster.members[0], &["off", "backup-dir"]).json();
    await_marker(&new, &old).await;
    assert!(kuorum(&["backup", "verify", &old]).out.contains("revision 3,"));
}
