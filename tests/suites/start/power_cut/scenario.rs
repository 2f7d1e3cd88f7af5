//! The clusters in which a member starts. Each is prepared once, and its files are put back before every cut.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use kuorum_proto::etcdserverpb as pb;
use kuorum_proto::kuorum::v1::BackupTakeRequest;
use kuorum_proto::kuorum::v1::backups_client::BackupsClient;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::run_with;
use kuorum_tests::subject::{Subject, isolated};
use kuorum_tests::{eventually, kv};
use tempfile::TempDir;
use tonic::Status;

use super::CUT;
use super::outcome::{Role, members_of};

/// The keys that a cluster has before the start. With these flags, a member that joins gets them as a Raft snapshot.
const KEYS: usize = 20;
const SHORT_LOG: [&str; 2] = ["--snapshot-count=5", "--snapshot-catchup-entries=1"];
const FORCE: [&str; 2] = ["--force-new-cluster", "--notify-clients"];
const STANDBY: &str = "standby";

/// What the start does whose power is cut. Its member is called the *subject*.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Start {
    /// With a standby, the subject is one of three voters with `--auto-join`.
    Bootstrap,
    /// The subject is a voter of `etcdctl member add`, or the standby.
    Join,
    /// With a standby, the subject is one of three voters with `--auto-join`.
    Restore,
    /// The subject has corrupt data. It is one of three voters, or the standby.
    Rebuild,
    /// The subject is one of three voters. All other members are down.
    Force,
    /// The subject is the standby. All other members are down.
    Failover,
    Takeover,
    /// The subject has `--follow-etcd`. etcd has stopped already, so the subject takes over as soon as it has its copy.
    Follow,
    /// `kuorum snapshot restore` runs before each start, and the power is cut in that command.
    RestoreCommand,
    /// The same for `kuorum member rebuild`.
    RebuildCommand,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Extras {
    pub(super) has_standby: bool,
    /// The members have a backup target, and a `--wal-dir` too.
    pub(super) has_backups: bool,
}

pub(super) struct Scenario {
    start: Start,
    extras: Extras,
    cluster: Cluster,
    subject: usize,
    /// The other members that run during the start.
    peers: Vec<usize>,
    /// Has the backup target.
    home: TempDir,
    /// The keys that no member may lose, with their values.
    pub(super) acknowledged: BTreeMap<String, String>,
    /// Whether the subject's present process has taken a write.
    pub(super) has_written: bool,
}

impl Scenario {
    pub(super) async fn new(start: Start, extras: Extras) -> Self {
        let voters = match start {
            Start::Bootstrap | Start::Restore if extras.has_standby => 3,
            Start::Rebuild if !extras.has_standby => 3,
            Start::Force | Start::Failover | Start::RebuildCommand => 3,
            Start::Follow | Start::RestoreCommand => 1,
            Start::Bootstrap | Start::Restore | Start::Rebuild | Start::Join | Start::Takeover => 1,
        };
        let mut scenario = Self {
            start,
            extras,
            cluster: Cluster::new(&Subject::kuorum(), voters, &SHORT_LOG),
            subject: 0,
            peers: Vec::new(),
            home: tempfile::tempdir().unwrap(),
            acknowledged: BTreeMap::new(),
            has_written: false,
        };
        fs::create_dir(scenario.backups()).unwrap();

        if extras.has_standby || start == Start::Join {
            scenario.add_last_member();
        }
        for number in 0..scenario.cluster.members.len() {
            scenario.equip(number);
        }
        scenario.prepare(voters).await;

        // A kill leaves the newest entries only in the WAL, and a clean stop has them in the store too. The peer of a
        // join must list the subject as soon as it answers.
        let stops_cleanly = extras.has_backups || start == Start::Join;
        for member in &mut scenario.cluster.members {
            if stops_cleanly && member.is_running() {
                member.stop();
            }
            member.kill();
        }
        scenario.adjust_stopped_members();
        for dir in scenario.dirs() {
            copy(&dir, &dir.with_extension("saved"));
        }
        scenario
    }

    /// Adds the standby, or the voter that joins. It is not started.
    fn add_last_member(&mut self) {
        let number = self.cluster.joining(&Subject::kuorum(), &SHORT_LOG);
        if !self.extras.has_standby {
            return;
        }

        let member = &mut self.cluster.members[number];
        let name = std::mem::replace(&mut member.name, STANDBY.to_owned());
        member.flags.retain(|flag| flag != "--initial-cluster-state=existing");
        for flag in &mut member.flags {
            *flag = flag.replace(&format!("{name}="), &format!("{STANDBY}="));
        }
        add_flags(member, &["--standby", "--auto-join"]);
    }

    /// Gives a member its volume and the backup target.
    fn equip(&mut self, number: usize) {
        let target = format!("--backup-to={}", self.backups().display());
        let member = &mut self.cluster.members[number];
        fs::create_dir(volume_of(member)).unwrap();
        member.set_data_dir(volume_of(member).join("data"));
        preload(member, None);
        if self.extras.has_backups {
            member.flags.push(target);
            member.flags.push(format!("--wal-dir={}", volume_of(member).join("wal").display()));
        }
    }

    /// Runs all that comes before the start, and chooses the subject and its peers.
    async fn prepare(&mut self, voters: usize) {
        let last = self.cluster.members.len() - 1;
        if matches!(self.start, Start::Join | Start::Rebuild) && voters == 1 {
            self.force_first_voter().await;
        }

        match self.start {
            Start::Bootstrap => {}
            Start::Restore | Start::RestoreCommand => self.back_up_another_cluster().await,
            Start::Takeover | Start::Follow => self.run_etcd().await,
            Start::Join => {
                self.run_and_fill(voters).await;
                self.subject = last;
                if !self.extras.has_standby {
                    let request =
                        pb::MemberAddRequest { peer_ur_ls: vec![self.subject().peer_url()], is_learner: false };
                    self.cluster.client(0).cluster.member_add(request).await.unwrap();
                }
            }
            Start::Rebuild | Start::RebuildCommand | Start::Failover => {
                self.run_and_fill(last + 1).await;
                self.subject = last;
            }
            Start::Force => self.run_and_fill(last + 1).await,
        }

        if !matches!(self.start, Start::Force | Start::Failover) {
            self.peers = (0..=last).filter(|number| *number != self.subject).collect();
        }
    }

    /// Changes the flags and the files of the stopped members to those of the start.
    fn adjust_stopped_members(&mut self) {
        let source = format!("--restore-from={}", self.backups().display());
        let has_standby = self.extras.has_standby;
        match self.start {
            Start::Bootstrap | Start::Restore => {
                for voter in self.cluster.members.iter_mut().filter(|member| member.name != STANDBY) {
                    if has_standby {
                        add_flags(voter, &["--auto-join"]);
                    }
                    if self.start == Start::Restore {
                        add_flags(voter, &[&source, "--notify-clients"]);
                    }
                }
            }
            Start::Rebuild => {
                fs::write(self.subject().data_dir().join("member/damaged"), "a flipped bit\n").unwrap();
                if !has_standby {
                    add_flags(self.subject(), &["--rebuild-if-damaged"]);
                }
            }
            Start::Force | Start::Failover => add_flags(self.subject(), &FORCE),
            Start::Follow => add_flags(self.subject(), &["--follow-etcd"]),
            Start::Join | Start::Takeover | Start::RestoreCommand | Start::RebuildCommand => {}
        }
    }

    /// Starts the first `count` members, writes the keys, and waits until each of them has its role and the keys.
    async fn run_and_fill(&mut self, count: usize) {
        let members = &mut self.cluster.members[..count];
        members.iter_mut().for_each(Member::start);
        for member in members.iter_mut() {
            member.ready().await;
        }

        let expected: Vec<_> = members.iter().map(|member| (member.name.clone(), role_of(member))).collect();
        for member in members.iter() {
            eventually!(members_of(member).await.is_ok_and(|found| found == expected), "{expected:?} do not serve");
        }
        fill(&members[0]).await;
        self.cluster.aligned_by_status().await;
        if self.extras.has_backups {
            back_up(&self.cluster.members[0]).await;
        }
    }

    /// Gives the cluster a forced start in its history, which a new member must inherit.
    async fn force_first_voter(&mut self) {
        let voter = &mut self.cluster.members[0];
        let lost = Member::new(&Subject::kuorum(), &[]);
        let request = pb::MemberAddRequest { peer_ur_ls: vec![lost.peer_url()], is_learner: true };
        voter.start_ready().await.cluster.member_add(request).await.unwrap();

        voter.flags.push("--force-new-cluster".to_owned());
        voter.restart().await;
        voter.kill();
        voter.flags.pop();
    }

    /// Leaves a full backup and an increment in the target, each with large values. The member gets the target only
    /// after its first writes, because it takes a full backup at once.
    async fn back_up_another_cluster(&self) {
        let mut lost = Member::new(&Subject::kuorum(), &[]);
        preload(&mut lost, None);
        lost.start_ready().await;
        fill(&lost).await;

        lost.flags.push(format!("--backup-to={}", self.backups().display()));
        lost.restart().await;
        back_up(&lost).await;
        fill(&lost).await;
        back_up(&lost).await;
    }

    /// Lets etcd write the keys into the subject's data directory.
    async fn run_etcd(&mut self) {
        let member = self.subject();
        let kuorum = std::mem::replace(&mut member.subject, Subject::etcd());
        let flags = member.flags.clone();
        member.flags.retain(|flag| !flag.starts_with("--backup-to"));

        member.start_ready().await;
        fill(member).await;
        member.stop();
        member.subject = kuorum;
        member.flags = flags;
    }

    /// Puts all files back, and starts the subject's peers.
    pub(super) async fn reset(&mut self) {
        self.cluster.kill();
        for dir in self.dirs() {
            fs::remove_dir_all(&dir).unwrap();
            copy(&dir.with_extension("saved"), &dir);
        }
        for member in &self.cluster.members {
            fs::write(member.log_path(), "").unwrap();
        }

        self.acknowledged.clear();
        if self.start != Start::Bootstrap {
            self.acknowledged.extend((0..KEYS).map(key_and_value));
        }

        for &peer in &self.peers {
            self.cluster.members[peer].start();
        }
        // Without --auto-join, a member exits if no peer listens.
        for &peer in &self.peers {
            let address = ("127.0.0.1", self.cluster.members[peer].peer_port);
            eventually!(TcpStream::connect(address).is_ok(), "a peer does not start");
        }
    }

    /// Starts the subject, after its command if it has one. `order` is the beginning of the variable `POWER_CUT`. Returns
    /// false if the power was cut in the command, so that the subject was not started.
    pub(super) fn start_subject(&mut self, mut order: Option<&str>, history: &str) -> bool {
        if let Some(arguments) = self.command() {
            let member = self.subject();
            preload(member, order.take());
            let mut command = isolated(&member.wrapper[0]);
            let output =
                command.args(&member.wrapper[1..]).arg(&member.subject.binary).args(arguments).output().unwrap();
            if output.status.code() == Some(CUT) {
                return false;
            }

            // A restore refuses the directory of a complete one. The start then shows that it was complete.
            let error = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success() || error.contains("not empty"), "{history}: {error}");
        }

        self.has_written = false;
        preload(self.subject(), order);
        self.subject().start();
        true
    }

    /// The arguments of the command that runs before the start, if there is one.
    fn command(&self) -> Option<Vec<OsString>> {
        let member = &self.cluster.members[self.subject];
        match self.start {
            Start::RebuildCommand => Some([vec!["member".into(), "rebuild".into()], member.arguments()].concat()),
            Start::RestoreCommand => {
                let mut words = vec!["snapshot".to_owned(), "restore".to_owned(), "--notify-clients".to_owned()];
                words.push(format!("--restore-from={}", self.backups().display()));
                words.push(format!("--data-dir={}", member.data_dir().display()));
                words.push(format!("--name={}", member.name));
                words.push(format!("--initial-advertise-peer-urls={}", member.peer_url()));
                let is_shared =
                    |flag: &&String| flag.starts_with("--initial-cluster=") || flag.starts_with("--wal-dir=");
                words.extend(member.flags.iter().filter(is_shared).cloned());
                Some(words.into_iter().map(OsString::from).collect())
            }
            _ => None,
        }
    }

    /// The names and roles of the members after the start.
    pub(super) fn expected_members(&self) -> Vec<(String, Role)> {
        if matches!(self.start, Start::Force | Start::Failover) {
            return vec![(self.cluster.members[self.subject].name.clone(), Role::Voter)];
        }
        self.cluster.members.iter().map(|member| (member.name.clone(), role_of(member))).collect()
    }

    /// Asks the cluster for a backup, if it has a target.
    pub(super) async fn take_backup(&self) -> Result<(), Status> {
        if self.extras.has_backups { take_backup(self.writer()).await } else { Ok(()) }
    }

    /// Checks that the cluster takes a backup, and that a restore of the target gives the newest revision.
    pub(super) async fn check_backups(&self, history: &str) {
        if !self.extras.has_backups {
            return;
        }
        let revision =
            self.writer().client().kv.range(kv::get("k")).await.unwrap().into_inner().header.unwrap().revision;
        let mut taken;
        eventually!(
            {
                taken = self.take_backup().await;
                taken.is_ok()
            },
            "{history}: {taken:?}"
        );

        let to = tempfile::tempdir().unwrap();
        let from = format!("--restore-from={}", self.backups().display());
        let to = format!("--data-dir={}", to.path().display());
        let library = library();
        let variables = [("LD_PRELOAD", library.to_str().unwrap())];
        let restored = run_with(&variables, &["snapshot", "restore", &from, &to, "--write-out=json"]);
        assert_eq!(restored.code, 0, "{history}: {restored:?}");
        assert_eq!(restored.json()["revision"], revision, "{history}: {restored:?}");
    }

    /// Whether the other voters can create the cluster without the subject, which then joins them.
    pub(super) fn may_come_late(&self) -> bool {
        matches!(self.start, Start::Bootstrap | Start::Restore) && self.extras.has_standby
    }

    pub(super) fn name(&self) -> String {
        let standby = if self.extras.has_standby { " with a standby" } else { "" };
        let backups = if self.extras.has_backups { " with backups" } else { "" };
        format!("{:?}{standby}{backups}", self.start)
    }

    pub(super) fn subject(&mut self) -> &mut Member {
        &mut self.cluster.members[self.subject]
    }

    /// The member that takes the test's writes. That is the subject, unless it stays a standby.
    pub(super) fn writer(&self) -> &Member {
        let subject = &self.cluster.members[self.subject];
        if subject.name == STANDBY && self.start != Start::Failover { &self.cluster.members[0] } else { subject }
    }

    /// The directory whose power is cut. It has the subject's data directory.
    pub(super) fn volume(&self) -> PathBuf {
        volume_of(&self.cluster.members[self.subject])
    }

    fn backups(&self) -> PathBuf {
        self.home.path().join("backups")
    }

    /// The directories that a start changes.
    fn dirs(&self) -> Vec<PathBuf> {
        self.cluster.members.iter().map(volume_of).chain([self.backups()]).collect()
    }
}

fn volume_of(member: &Member) -> PathBuf {
    member.home().join("volume")
}

fn role_of(member: &Member) -> Role {
    if member.name == STANDBY { Role::Standby } else { Role::Voter }
}

fn add_flags(member: &mut Member, flags: &[&str]) {
    member.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
}

/// Cargo builds the library as a dependency of this program. It keeps the builds of other compilers too.
pub(super) fn library() -> PathBuf {
    let builds = std::fs::read_dir(kuorum_tests::subject::profile_dir().join("build/kuorum-power-cut")).unwrap();
    let libraries = builds.map(|build| build.unwrap().path().join("out/libkuorum_power_cut.so"));
    let newest = libraries.filter(|path| path.exists()).max_by_key(|path| path.metadata().unwrap().modified().unwrap());
    newest.expect("Cargo has built libkuorum_power_cut.so")
}

/// Preloads the library from the next start on. Without an order, it only spares the member its syncs.
fn preload(member: &mut Member, order: Option<&str>) {
    member.wrapper = vec!["env".into(), format!("LD_PRELOAD={}", library().display()).into()];
    if let Some(order) = order {
        member.wrapper.push(format!("POWER_CUT={order} {}", volume_of(member).display()).into());
    }
}

/// Most of a WAL segment is zeros, which a sparse copy skips.
fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").args(["-a", "--sparse=always"]).args([from, to]).status().unwrap().success());
}

/// Every fifth value is large enough for a value file.
fn key_and_value(number: usize) -> (String, String) {
    (format!("k{number}"), number.to_string().repeat(if number.is_multiple_of(5) { 3_000 } else { 1 }))
}

async fn fill(member: &Member) {
    for (key, value) in (0..KEYS).map(key_and_value) {
        member.client().put_for_sure(kv::put(key, value)).await;
    }
}

async fn take_backup(member: &Member) -> Result<(), Status> {
    BackupsClient::new(member.client().channel).take(BackupTakeRequest::default()).await.map(drop)
}

async fn back_up(member: &Member) {
    eventually!(take_backup(member).await.is_ok(), "{} takes no backup", member.name);
}
