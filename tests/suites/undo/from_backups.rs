//! `kuorum keys --from` reads backups and snapshots, and leaves nothing behind but what `--work-dir` keeps.

use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use kuorum_proto::etcdserverpb::CompactionRequest;
use kuorum_tests::clock::date_before;
use kuorum_tests::etcdctl::save;
use kuorum_tests::files;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{Printed, kuorum, run_printed_keys_command, run_with};
use kuorum_tests::process::{KillOnDrop, signal};
use kuorum_tests::random::{self, Random};
use kuorum_tests::small_disk::SmallDisk;
use kuorum_tests::subject::{Subject, isolated};

use crate::backup::automatic::{PUBLIC_KEY, SECRET_KEY};
use crate::backup::restore_points::{Target, now, put};

/// The time without a write around a moment that is read by `--time`. Members record times to a twentieth of a second.
const QUIET: Duration = Duration::from_millis(200);

/// Reads `key` from a source. No run may leave anything in `$TMPDIR`, or print a log record.
fn get(from: &Path, words: &[&str]) -> Printed {
    let temporary = tempfile::tempdir().unwrap();
    let words = [&["keys", "get", "key", "--raw", "--from", text(from)], words].concat();
    let printed = run_with(&[("TMPDIR", text(temporary.path()))], &words);
    assert!(entries(temporary.path()).is_empty() && !printed.err.contains(".rs:"), "{printed:?}");
    printed
}

#[track_caller]
fn assert_value(printed: &Printed, value: &str) {
    assert_eq!((printed.code, printed.out.as_str()), (0, value), "{printed:?}");
}

/// Progress may come before the error.
#[track_caller]
fn assert_refused(printed: &Printed, words: &str) {
    let last = printed.err.lines().last().unwrap_or_default();
    assert!(printed.code != 0 && printed.out.is_empty() && last.contains(words), "{printed:?}");
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect()
}

async fn compact(member: &Member, revision: i64) {
    member.client().kv.compact(CompactionRequest { revision, physical: true }).await.unwrap();
}

async fn quiet_time() -> String {
    tokio::time::sleep(QUIET).await;
    date_before(QUIET / 2)
}

fn save_snapshot(member: &Member, file: &Path) {
    kuorum(&["snapshot", "save", text(file), "--endpoints", &member.endpoint()]);
}

#[tokio::test]
#[ignore = "slow"]
async fn backups_are_read_at_a_moment_and_never_at_an_earlier_one() {
    let target = Target::new();
    let mut member = target.member().await;
    let first = put(&member, "first").await.to_string();
    let time = quiet_time().await;
    let second = put(&member, "second").await;
    compact(&member, second).await;
    now(&member, &[]);
    let words = ["keys", "get", "key", "--identity", "key.txt", "--endpoints", &member.endpoint()];
    assert_refused(&run_with(&[], &words), "--identity needs --from");
    member.kill();
    let before = files::contents(&target.dir);
    assert_value(&get(&target.dir, &[]), "second");
    assert_value(&get(&target.dir, &["--revision", &first]), "first");
    assert_value(&get(&target.dir, &["--time", &time]), "first");
    let nearest = format!("the nearest that can be restored is revision {second}");
    assert_refused(&get(&target.dir, &["--revision", &(second + 1).to_string()]), &nearest);
    assert_refused(&get(&target.dir, &["--time", &quiet_time().await]), &nearest);
    assert_refused(&get(&target.dir, &["--time", &quiet_time().await]), "nothing was written since, leave out --time");
    assert_refused(&get(&target.dir, &["--revision", &(second + 1).to_string()]), "`kuorum backup now` adds them");
    let full = entries(&target.dir).into_iter().find(|path| text(path).ends_with("-full")).unwrap();
    assert_refused(&get(&full, &[]), "is a single backup: name the directory of all backups");
    assert_refused(&get(target.home.path(), &[]), "has no backups");
    let grant = format!("backups={}", text(&target.dir));
    assert_refused(&get("builtin:backup-dir".as_ref(), &["--files", &grant]), "use --from DIR alone");
    assert_refused(&get(&target.dir, &["--cluster", "7"]), "no backups of cluster 7; for the backups of another");
    assert_refused(&get(&target.dir, &["--skip-hash-check"]), "--skip-hash-check is for a snapshot");
    assert_refused(&get(&target.dir.join("none"), &[]), "name a directory of backups");
    assert!(files::contents(&target.dir) == before, "the source has changed");
}

#[tokio::test]
async fn a_revision_whose_increment_is_lost_comes_from_the_next_full_backup() {
    let target = Target::new();
    let mut member = target.member().await;
    let gone = put(&member, "gone").await;
    let wanted = put(&member, "wanted").await;
    compact(&member, wanted).await;
    put(&member, "later").await;
    now(&member, &[]);
    now(&member, &["--full"]);
    member.kill();
    let is_increment = |path: &PathBuf| !text(path).ends_with("-full") && !text(path).ends_with("-proof");
    let increments: Vec<PathBuf> = entries(&target.dir).into_iter().filter(is_increment).collect();
    // The corruption is found in the replay. Then the files are missing in the listing.
    for file in increments.iter().flat_map(|dir| files::below(dir)).filter(|file| file.ends_with("backup")) {
        std::fs::write(&file, vec![0; std::fs::read(&file).unwrap().len()]).unwrap();
    }
    let printed = get(&target.dir, &["--revision", &wanted.to_string()]);
    assert_value(&printed, "wanted");
    assert!(printed.err.contains("warning: ") && printed.err.contains("is read instead"), "{printed:?}");
    increments.iter().for_each(|dir| std::fs::remove_dir_all(dir).unwrap());
    assert_value(&get(&target.dir, &["--revision", &wanted.to_string()]), "wanted");
    assert_refused(&get(&target.dir, &["--revision", &gone.to_string()]), &format!("begins with revision {wanted}"));
}

#[tokio::test]
async fn encrypted_backups_need_their_key() {
    let target = Target::new();
    let flags = [&target.flag, &format!("--backup-recipients={PUBLIC_KEY}")[..]];
    let member = Member::started(&Subject::kuorum(), &flags).await;
    let revision = put(&member, "private").await.to_string();
    now(&member, &["--full"]);
    compact(&member, put(&member, "later").await).await;
    let identity = target.home.path().join("key.txt");
    std::fs::write(&identity, format!("\u{feff}{SECRET_KEY}\r\n")).unwrap();
    assert_refused(&get(&target.dir, &["--revision", &revision]), "--identity");
    assert_value(&get(&target.dir, &["--revision", &revision, "--identity", text(&identity)]), "private");
    let live = run_with(&[], &["keys", "get", "key", "--revision", &revision, "--endpoints", &member.endpoint()]);
    assert!(live.code == 1 && live.err.contains("--identity FILE"), "{live:?}");
}

#[tokio::test]
async fn the_printed_command_reads_this_clusters_backups_in_a_shared_directory() {
    let target = Target::new();
    let member = target.member().await;
    let other = Member::started(&Subject::kuorum(), &[&target.flag, "--initial-cluster-token=other"]).await;
    now(&other, &[]);
    let revision = put(&member, "ours").await.to_string();
    assert_eq!(put(&other, "theirs").await.to_string(), revision);
    compact(&member, put(&member, "later").await).await;
    now(&member, &[]);
    now(&other, &[]);
    let endpoint = member.endpoint();
    let moment = ["--revision", &revision, "--endpoints", &endpoint];
    let refused = run_with(&[], &[&["keys", "get", "key", "--raw"], &moment[..]].concat());
    assert_value(&run_printed_keys_command(&refused), "ours");
    assert_refused(&get(&target.dir, &["--revision", &revision]), "several clusters");
    let diff = kuorum(&[&["keys", "diff", "key", "--values", "--from", text(&target.dir)], &moment[..]].concat());
    assert!(diff.out.contains("ours") && diff.err.contains("warning: there are backups of several"), "{diff:?}");
}

#[tokio::test]
async fn a_moment_after_the_newest_backup_is_answered_with_backup_now() {
    let target = Target::new();
    let member = Member::started(&Subject::kuorum(), &[&target.flag]).await;
    put(&member, "stale").await;
    now(&member, &[]);
    let revision = put(&member, "wanted").await.to_string();
    let endpoint = member.endpoint();
    compact(&member, put(&member, "mistake").await).await;
    let restore = ["keys", "restore", "key", "--overwrite", "--from", text(&target.dir), "--endpoints", &endpoint];
    let plan = run_with(&[], &[&restore[..], &["--output", "json"]].concat()).json();
    assert!(plan["warnings"].to_string().contains("no --time or --revision is given"), "{plan:#}");
    let diff = kuorum(&["keys", "diff", "key", "--from", text(&target.dir), "--endpoints", &endpoint]);
    assert!(diff.err.contains("warning: no --time or --revision is given"), "{diff:?}");

    let refused = run_with(&[], &["keys", "get", "key", "--raw", "--revision", &revision, "--endpoints", &endpoint]);
    let remedy: Vec<&str> = refused.refusal().split('`').nth(1).unwrap().split(' ').collect();
    assert_eq!(remedy[..3], ["kuorum", "backup", "now"]);
    kuorum(&remedy[1..]);
    assert_value(&run_printed_keys_command(&refused), "wanted");
    assert!(!kuorum(&restore).err.contains("warning"));
}

#[tokio::test]
async fn another_history_with_the_same_ids_is_another_cluster() {
    let target = Target::new();
    let mut member = target.member().await;
    let snapshot = target.home.path().join("a.db");
    let endpoint = member.endpoint();
    let revision = put(&member, "old").await.to_string();
    now(&member, &[]);
    save_snapshot(&member, &snapshot);
    member.stop();
    std::fs::remove_dir_all(member.data_dir()).unwrap();
    let arguments = member.arguments();
    let without_backups = arguments.iter().filter(|word| *word != target.flag.as_str()).cloned();
    member.start_with(&without_backups.collect::<Vec<_>>());
    member.ready().await;
    let words = ["keys", "restore", "key", "--overwrite", "--revision", &revision, "--yes", "--endpoints", &endpoint];
    let restore = |from: &Path| run_with(&[], &[&words[..], &["--from", text(from)]].concat());
    assert_refused(&restore(&target.dir), "the cluster is only at revision 1: if you mean that, add --other-cluster");
    assert_eq!(put(&member, "new").await.to_string(), revision);
    assert_refused(&restore(&snapshot), "had other keys at revision 2: if you mean that, add --other-cluster");
    compact(&member, member.client().put("later", "").await.unwrap()).await;
    assert_refused(&restore(&target.dir), "had other keys at revision 2");

    // Now both histories are in the directory.
    member.stop();
    member.start_with(&arguments);
    member.ready().await;
    now(&member, &[]);
    let wanted = put(&member, "wanted").await.to_string();
    compact(&member, put(&member, "later").await).await;
    now(&member, &[]);
    let refused = run_with(&[], &["keys", "get", "key", "--raw", "--revision", &wanted, "--endpoints", &endpoint]);
    assert_value(&run_printed_keys_command(&refused), "wanted");
    let (_, name) = refused.refusal().rsplit_once("--cluster ").unwrap();
    assert_refused(&restore(&target.dir), &format!("for the live cluster's backups, give --cluster {name}"));
}

#[tokio::test]
async fn a_kept_store_serves_only_the_same_state() {
    let target = Target::new();
    let work = tempfile::tempdir().unwrap();
    let member = target.member().await;
    let first = put(&member, "first").await.to_string();
    let time = quiet_time().await;
    put(&member, "second").await;
    now(&member, &[]);
    let is_reused = |words: &[&str], value: &str| {
        let printed = get(&target.dir, &[words, &["--work-dir", text(work.path())]].concat());
        assert_value(&printed, value);
        let is_reused = printed.err.contains("Reading the store that is kept in");
        assert_ne!(is_reused, printed.err.contains("for 7 days"), "{printed:?}");
        is_reused
    };
    assert!(!is_reused(&["--time", &time], "first"));
    assert!(is_reused(&["--time", &time], "first") && is_reused(&["--revision", &first], "first"));
    let tables: Vec<PathBuf> =
        files::below(work.path()).into_iter().filter(|path| text(path).contains("/tables/")).collect();
    assert!(!tables.is_empty());
    tables.iter().for_each(|table| std::fs::write(table, "damaged").unwrap());
    assert!(!is_reused(&["--revision", &first], "first") && is_reused(&["--time", &time], "first"));
    assert!(!is_reused(&[], "second") && is_reused(&[], "second"));
    put(&member, "third").await;
    now(&member, &[]);
    assert!(!is_reused(&[], "third") && is_reused(&["--revision", &first], "first"));
}

#[tokio::test]
async fn a_snapshot_has_its_own_revisions_and_a_replaced_one_is_read_anew() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    let file = member.home().join("a.db");
    let newer = member.home().join("b.db");
    let work = member.home().join("work");
    let gone = put(&member, "gone").await;
    let first = put(&member, "first").await;
    compact(&member, first).await;
    let second = put(&member, "second").await;
    save_snapshot(&member, &file);
    let at = |revision: i64| get(&file, &["--revision", &revision.to_string(), "--work-dir", text(&work)]);
    assert_value(&at(second), "second");
    let printed = at(first);
    assert_value(&printed, "first");
    assert!(printed.err.contains("Reading the store that is kept in"), "{printed:?}");
    for revision in [gone, second + 1] {
        assert_refused(&at(revision), &format!("has only revisions {first} to {second}"));
    }
    assert_refused(&get(&file, &["--time", "1m ago"]), "give --revision N instead of --time");
    assert_refused(&get(&file, &["--cluster", "7"]), "--cluster is for backups");
    put(&member, "third").await;
    save_snapshot(&member, &newer);
    // The file keeps its inode, its size and its mtime.
    let modified = file.metadata().unwrap().modified().unwrap();
    std::fs::copy(&newer, &file).unwrap();
    std::fs::File::open(&file).unwrap().set_modified(modified).unwrap();
    assert_value(&get(&file, &["--work-dir", text(&work)]), "third");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcds_snapshot_database_and_data_directory_are_read() {
    let mut etcd = Member::started(&Subject::etcd(), &[]).await;
    let first = put(&etcd, "first").await.to_string();
    put(&etcd, "second").await;
    let file = save(&etcd.endpoint(), etcd.home(), "etcd.db");
    put(&etcd, "third").await;
    etcd.kill();
    let before = files::contents(etcd.data_dir());
    assert_value(&get(&file, &[]), "second");
    assert_value(&get(&file, &["--revision", &first]), "first");
    assert_value(&get(etcd.data_dir(), &[]), "third");
    assert_refused(&get(&etcd.data_dir().join("member"), &[]), "is a part of etcd's data directory");
    let database = etcd.data_dir().join("member/snap/db");
    assert_refused(&get(&database, &[]), "--skip-hash-check");
    assert_value(&get(&database, &["--skip-hash-check", "--revision", &first]), "first");
    assert!(files::contents(etcd.data_dir()) == before, "the source has changed");
}

#[tokio::test]
async fn the_scratch_store_is_private_and_sigint_removes_it() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    let file = member.home().join("a.db");
    let temporary = tempfile::tempdir().unwrap();
    // The value does not fit into the pipe, so the command waits with its store open.
    put(&member, &"v".repeat(500_000)).await;
    save_snapshot(&member, &file);
    let mut command = isolated(Subject::kuorum().binary);
    command.args(["keys", "get", "key", "--raw", "--from", text(&file)]).env("TMPDIR", temporary.path());
    let mut child = KillOnDrop(command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap());
    child.0.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    let modes: Vec<u32> =
        entries(temporary.path()).iter().map(|dir| dir.metadata().unwrap().permissions().mode()).collect();
    assert!(!modes.is_empty() && modes.iter().all(|mode| mode & 0o777 == 0o700), "{modes:?}");
    signal(child.0.id(), "INT");
    assert!(!child.0.wait().unwrap().success());
    assert_eq!(entries(temporary.path()), [] as [PathBuf; 0]);
}

#[tokio::test]
#[ignore = "needs the right to mount"]
async fn a_full_scratch_disk_names_the_work_dir() {
    let target = Target::new();
    let disk = SmallDisk::mount(target.home.path().join("disk"), 2);
    let member = target.member().await;
    let mut random = Random::new(random::seed("full scratch disk"));
    for _ in 0..3 {
        let value = random.bytes(1_000_000);
        member.client().put_for_sure(kuorum_tests::kv::put("key", value)).await;
    }
    // The disk fills up in the replay of an increment, and then in the import of a full backup.
    for flags in [&[][..], &["--full"]] {
        now(&member, flags);
        let printed = get(&target.dir, &["--work-dir", text(disk.path())]);
        assert_refused(&printed, "name a directory on a larger disk by --work-dir");
        assert_eq!(entries(disk.path()), [] as [PathBuf; 0]);
    }
}
