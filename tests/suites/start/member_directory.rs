//! The steps that run-books for etcd take on the directory `member`. Each has the effect that it has on etcd, or is refused.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use kuorum_tests::cluster::Cluster;
use kuorum_tests::etcdctl::save;
use kuorum_tests::member::Member;
use kuorum_tests::ports::free_ports;
use kuorum_tests::small_disk::SmallDisk;
use kuorum_tests::subject::{Subject, oracle};
use kuorum_tests::{files, guide};

use crate::cluster::get;

const ENDED_WITHIN: Duration = Duration::from_secs(60);
/// A lone member need not wait a second for its election.
const QUICK: [&str; 2] = ["--heartbeat-interval=20", "--election-timeout=200"];

/// A lone member and its operator.
struct Site {
    member: Member,
    wal_dir: Option<PathBuf>,
}

impl Site {
    fn new() -> Site {
        Site { member: Member::new(&Subject::kuorum(), &QUICK), wal_dir: None }
    }

    fn with_wal_dir() -> Site {
        let Site { mut member, .. } = Site::new();
        let wal_dir = member.home().join("wal");
        member.flags.push(format!("--wal-dir={}", wal_dir.display()));
        Site { member, wal_dir: Some(wal_dir) }
    }

    fn path(&self, below: &str) -> PathBuf {
        self.member.data_dir().join(below)
    }

    fn sh(&self, commands: &str) {
        sh(self.member.data_dir(), self.wal_dir.as_deref(), commands);
    }

    /// Starts a server, compares the value of the key, writes the next one, and kills the server.
    async fn serves(&mut self, subject: Subject, expected: &str, next: &str) {
        self.member.subject = subject;
        let mut client = self.member.start_ready().await;
        assert_eq!(get(&mut client, "k", false).await.unwrap(), expected);
        client.put("k", next).await.unwrap();
        self.member.kill();
    }

    async fn kuorum_serves(&mut self, expected: &str, next: &str) {
        self.serves(Subject::kuorum(), expected, next).await;
    }

    fn refuses(&mut self, subject: Subject, words: &str) {
        let before = self.member.log().len();
        self.member.subject = subject;
        self.member.start();
        let status = self.member.exited_within(ENDED_WITHIN).expect("it does not start");
        assert!(!status.success() && self.member.log()[before..].contains(words), "no {words:?}");
    }

    async fn save(&mut self, name: &str) -> PathBuf {
        self.member.start();
        get(&mut self.member.ready().await, "k", false).await.unwrap();
        let file = save(&self.member.endpoint(), self.member.home(), name);
        self.member.kill();
        file
    }

    /// Restores beside `member`, and puts the result in its place. Deletes the directory for the WAL first.
    fn restore(&self, program: &Path, snapshot: &Path, wal_dir: Option<&Path>) {
        let url = self.member.peer_url();
        let name = &self.member.name;
        let mut command = Command::new(program);
        command.args(["snapshot", "restore"]).arg(snapshot).arg("--data-dir").arg(self.path("new"));
        command.args([
            "--name",
            name,
            "--initial-advertise-peer-urls",
            &url,
            "--initial-cluster",
            &format!("{name}={url}"),
        ]);
        if let Some(wal_dir) = wal_dir {
            fs::remove_dir_all(wal_dir).unwrap();
            command.arg("--wal-dir").arg(wal_dir);
        }
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        self.sh("rm -rf member; mv new/member .; rmdir new");
    }

    /// Converts the files of a takeover to the legacy layout, which keeps Kuorum's files in the directory `kuorum`.
    fn lay_out_beside(&self) {
        self.sh("mkdir kuorum; mv member kuorum; rm kuorum/member/snap; mv kuorum/member/before-takeover member");
        if self.wal_dir.is_some() {
            self.sh("cd $WAL; mkdir kuorum; mv *.wal kuorum; mv before-takeover/* .; rmdir before-takeover");
        }
        self.note_predecessor();
    }

    fn note_predecessor(&self) {
        // The note has the number of the database's last transaction, which is in one of its two headers.
        let database = fs::read(self.path("member/snap/db")).unwrap();
        let page_bytes = u32::from_le_bytes(database[24..28].try_into().unwrap()) as usize;
        let number = |page: usize| u64::from_le_bytes(database[page + 64..page + 72].try_into().unwrap());
        fs::write(self.path("kuorum/member/predecessor"), number(0).max(number(page_bytes)).to_string()).unwrap();
    }
}

/// Runs commands in the data directory. `$WAL` is the --wal-dir.
fn sh(data_dir: &Path, wal_dir: Option<&Path>, commands: &str) {
    let mut shell = Command::new("sh");
    shell.args(["-ec", commands]).current_dir(data_dir).envs(wal_dir.map(|dir| ("WAL", dir)));
    assert!(shell.status().unwrap().success(), "{commands}");
}

/// The manual's commands that bring back etcd's files after a takeover. The first is for the directory `member`, and
/// the others are for a --wal-dir.
fn rollback_commands() -> Vec<String> {
    let manual = include_str!("../../../node/docs/returning-to-etcd.md");
    let steps = guide::blocks(guide::section(manual, "### With the data as of the takeover"));
    steps.into_iter().map(|step| step.command).collect()
}

pub(crate) fn go_back_to_etcd(data_dir: &Path, wal_dir: Option<&Path>) {
    let commands = rollback_commands();
    let needed = if wal_dir.is_some() { &commands[..] } else { &commands[..1] };
    for command in needed {
        sh(data_dir, wal_dir, command);
    }
}

#[test]
fn the_rollback_changes_nothing_if_it_is_repeated_or_etcds_files_are_gone() {
    for is_repeated in [true, false] {
        let home = tempfile::tempdir().unwrap();
        let wal_dir = home.path().join("wal");
        let run = |commands: &str| sh(home.path(), Some(&wal_dir), commands);
        run("mkdir member wal; echo Kuorum | tee member/data >wal/0.wal");
        if is_repeated {
            run("mkdir member/before-takeover wal/before-takeover");
            run("echo etcd | tee member/before-takeover/data >wal/before-takeover/0.wal");
            go_back_to_etcd(home.path(), Some(&wal_dir));
        }

        let before = files::contents(home.path());
        for command in rollback_commands() {
            run(&format!("! {{ {command}; }}"));
        }
        assert_eq!(files::contents(home.path()), before);
    }
}

fn sites() -> [Site; 2] {
    [Site::new(), Site::with_wal_dir()]
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn each_restore_brings_its_snapshot() {
    let etcdutl = oracle("etcdutl");
    let kuorum = Subject::kuorum().binary;
    for mut site in sites() {
        site.kuorum_serves("", "first").await;
        let first = site.save("first.db").await;
        site.kuorum_serves("first", "second").await;
        let second = site.save("second.db").await;
        for (program, snapshot, value) in [
            (&etcdutl, &first, "first"),
            (&etcdutl, &first, "first"),
            (&kuorum, &second, "second"),
            (&kuorum, &second, "second"),
            (&etcdutl, &second, "second"),
        ] {
            site.restore(program, snapshot, site.wal_dir.as_deref());
            site.kuorum_serves(value, "spoilt").await;
        }
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_restore_that_leaves_the_old_wal_is_refused() {
    let etcdutl = oracle("etcdutl");
    let kuorum = Subject::kuorum().binary;
    let mut site = Site::with_wal_dir();
    site.kuorum_serves("", "good").await;
    let snapshot = site.save("good.db").await;
    site.restore(&kuorum, &snapshot, site.wal_dir.as_deref());
    site.kuorum_serves("good", "spoilt").await;
    site.restore(&etcdutl, &snapshot, None);
    site.refuses(Subject::kuorum(), "has the WAL of a member of Kuorum, which does not belong to this database");
    site.restore(&kuorum, &snapshot, None);
    site.refuses(Subject::kuorum(), "member/wal: a restore has made this WAL");
    site.sh("rm $WAL/*; mv member/wal/* $WAL");
    site.kuorum_serves("good", "later").await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_restored_directory_that_is_copied_over_a_used_one_is_refused() {
    let mut site = Site::new();
    site.kuorum_serves("", "good").await;
    let snapshot = site.save("good.db").await;
    site.member.start_ready().await;
    site.member.stop();
    site.sh("mv member ../used");
    site.restore(&Subject::kuorum().binary, &snapshot, None);
    site.sh("mv member ../restored; mv ../used member; cp -r ../restored/. member");
    for _ in 0..2 {
        site.refuses(Subject::kuorum(), "left from the data that a restored directory was copied over");
    }
    site.sh("rm -r member; cp -r ../restored member");
    site.kuorum_serves("good", "later").await;
    site.kuorum_serves("later", "last").await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn the_directory_member_has_the_only_copy() {
    let mut site = Site::new();
    site.serves(Subject::etcd(), "", "of etcd").await;
    site.kuorum_serves("of etcd", "newer").await;
    // k3s looks for the first, and scripts copy the second.
    assert!(site.path("member/wal").is_dir() && !site.path("member/snap/db").exists());
    site.sh("mv member ../away");
    site.kuorum_serves("", "of a new cluster").await;
    site.sh("rm -r member; mv ../away member");
    site.kuorum_serves("newer", "newest").await;
    site.sh("rm -r member");
    site.kuorum_serves("", "of a new cluster").await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn the_way_back_leads_to_the_data_that_etcd_had() {
    for mut site in sites() {
        site.serves(Subject::etcd(), "", "1").await;
        site.kuorum_serves("1", "2").await;
        site.refuses(Subject::etcd(), "member/snap");
        site.kuorum_serves("2", "3").await;
        assert!(!site.member.log().contains("it is left alone"), "each file is known");
        go_back_to_etcd(site.member.data_dir(), site.wal_dir.as_deref());
        site.serves(Subject::etcd(), "1", "4").await;
        site.kuorum_serves("4", "5").await;
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn data_beside_the_directory_member_moves_in() {
    for mut site in sites() {
        site.serves(Subject::etcd(), "", "of etcd").await;
        // Only builds of level 0 have made this layout.
        site.member.flags.push("--max-feature-level=0".to_owned());
        site.kuorum_serves("of etcd", "1").await;
        site.lay_out_beside();
        site.sh("cp -a . ../copy; rm -r kuorum member; cp -a ../copy/kuorum .; sleep 0.1; cp -a ../copy/member .");
        site.kuorum_serves("1", "2").await;
        assert!(!site.path("kuorum").exists() && !site.path("member/snap/db").exists());
        site.lay_out_beside();
        site.sh("rm -r member");
        site.member.flags.push("--restore-from=saved.db".to_owned());
        site.refuses(Subject::kuorum(), "this member has data here, and --restore-from names other data");
        site.member.flags.pop();
        site.kuorum_serves("2", "3").await;
        assert!(site.member.log().contains("`member` has no data, but this member has some in another directory"));
        assert!(!site.path("kuorum").exists());
        site.kuorum_serves("3", "4").await;
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn data_beside_a_restored_directory_is_neither_served_nor_lost() {
    let mut site = Site::new();
    let etcdutl = oracle("etcdutl");
    site.kuorum_serves("", "first").await;
    let first = site.save("first.db").await;
    site.restore(&etcdutl, &first, None);
    site.kuorum_serves("first", "own").await;
    site.lay_out_beside();
    // File times count in ticks of some milliseconds.
    site.sh("sleep 0.1");
    site.restore(&etcdutl, &first, None);
    // etcdutl also commits by a timer, so on a slow machine two restores may end with different transactions.
    let note = site.path("kuorum/member/predecessor");
    let noted_at = fs::metadata(&note).unwrap().modified().unwrap();
    site.note_predecessor();
    fs::File::open(&note).unwrap().set_modified(noted_at).unwrap();
    for _ in 0..2 {
        site.refuses(Subject::kuorum(), "the same snapshot was restored again");
    }
    site.serves(Subject::etcd(), "first", "of etcd").await;
    site.refuses(Subject::kuorum(), "etcd has run here again since this member took its place");
    site.sh("rm kuorum/member/predecessor");
    site.kuorum_serves("own", "later").await;
}

#[tokio::test]
#[ignore = "needs etcd and the right to mount"]
async fn directories_may_be_mount_points() {
    for mounted in ["member", "member/snap"] {
        let mut site = Site::new();
        let _disk = SmallDisk::mount(site.path(mounted), 1_024);
        site.serves(Subject::etcd(), "", "1").await;
        site.kuorum_serves("1", "2").await;
        assert!(site.path("member/store").is_dir() && !site.path("member/snap/db").exists());
        site.kuorum_serves("2", "3").await;
    }
}

/// The steps of "Roll back to etcd" in the manual, under a writer that nobody has stopped.
#[tokio::test]
#[ignore = "needs etcd"]
async fn the_way_back_with_the_current_data_loses_no_write() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    let client = cluster.client(2);
    let (acknowledge, acknowledged) = std::sync::mpsc::sync_channel(100_000);
    let writer = tokio::spawn(async move {
        for key in (0_u64..).map(|number| number.to_string()) {
            if client.put(&key, "v").await.is_ok() {
                acknowledge.send(key).unwrap();
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    let mut keys = Vec::new();
    while keys.len() < 20 {
        tokio::time::sleep(Duration::from_millis(20)).await;
        keys.extend(acknowledged.try_iter());
    }
    let ports = Vec::from_iter(cluster.members.iter().map(|member| member.client_port));
    for member in &mut cluster.members {
        member.kill();
        member.client_port = free_ports().0;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    cluster.start().await;
    let file = save(&cluster.members[0].endpoint(), cluster.members[0].home(), "last.db");
    for (member, port) in cluster.members.iter_mut().zip(ports) {
        member.kill();
        fs::rename(member.data_dir(), member.home().join("kuorum")).unwrap();
        let mut restore = Command::new(oracle("etcdutl"));
        restore.args(["snapshot", "restore"]).arg(&file).arg("--data-dir").arg(member.data_dir());
        restore.args(["--name", &member.name, "--initial-advertise-peer-urls", &member.peer_url()]);
        let output =
            restore.args(member.flags.iter().filter(|flag| flag.starts_with("--initial-cluster="))).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        (member.subject, member.client_port) = (Subject::etcd(), port);
    }
    cluster.start().await;
    writer.abort();
    let mut client = cluster.client(0);
    for key in keys.into_iter().chain(acknowledged.try_iter()) {
        assert_eq!(get(&mut client, &key, false).await.unwrap(), "v", "{key}");
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_is_kept_out_of_a_restored_directory_that_has_never_started() {
    let mut site = Site::new();
    site.kuorum_serves("", "saved").await;
    let snapshot = site.save("saved.db").await;
    site.restore(&Subject::kuorum().binary, &snapshot, None);
    site.refuses(Subject::etcd(), "member/snap");
    assert!(site.path("member/snap").is_file());
    site.kuorum_serves("saved", "later").await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_database_of_etcd_beside_the_store_is_refused_with_both_revisions() {
    let mut site = Site::new();
    let mut other = Site::new();
    other.member.subject = Subject::etcd();
    for (member, puts) in [(&mut site.member, 6), (&mut other.member, 2)] {
        let client = member.start_ready().await;
        for _ in 0..puts {
            client.put("k", "v").await.unwrap();
        }
        member.stop();
    }
    fs::remove_file(site.path("member/snap")).unwrap();
    fs::rename(other.path("member/snap"), site.path("member/snap")).unwrap();
    site.refuses(Subject::kuorum(), "member/store: a store of Kuorum is here, at revision 7, and ");
    site.refuses(Subject::kuorum(), "member/snap has a database of etcd, at revision 3. Delete neither");
    site.sh("mv member/snap ../kept; mkdir member/snap; touch member/snap/db");
    site.kuorum_serves("v", "later").await;
    assert!(site.path("member/before-takeover.1/db").exists() && site.path("member/snap").is_file());
}
