//! The manual's example cluster with a learner, and an operator's shell in the directory that has its data.

use std::fs;
use std::ops::Range;
use std::path::Path;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::etcdctl::{self, Printed};
use kuorum_tests::member::Member;
use kuorum_tests::ports::free_ports;
use kuorum_tests::subject::{Subject, isolated, oracle, workspace};
use kuorum_tests::{eventually, files, guide, kv};
use tempfile::TempDir;

use crate::cluster::get;

pub(super) const VOTERS: usize = 3;
/// The number of the learner.
pub(super) const LEARNER: usize = VOTERS;
const NAMES: [&str; 4] = ["a", "b", "c", "d"];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Founded,
    Grown,
    Restored,
}

pub(super) struct Site {
    pub(super) members: Vec<Member>,
    /// The flags that each member's configuration has had since it joined.
    usual_flags: Vec<Vec<String>>,
    /// It has `srv`, where the members and the operator work, and a copy of that from before the first procedure.
    root: TempDir,
}

/// The pages with the procedures.
pub(super) fn manual() -> String {
    let pages = [
        "backup-and-restore.md",
        "disaster-recovery.md",
        "corruption.md",
        "snapshots.md",
        "clustering.md",
        "authentication.md",
    ];
    pages.map(|page| fs::read_to_string(workspace().join("node/docs").join(page)).unwrap()).concat()
}

/// The parts of a text that stand in backticks.
pub(super) fn spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// The flags that a section of the manual gives, of which one begins so.
pub(super) fn flags_in(heading: &str, first: &str) -> String {
    let page = manual();
    let prose = String::from_iter(guide::section(&page, heading).split("```").step_by(2));
    spans(&prose).find(|span| span.starts_with(first)).expect("the manual has these flags").to_owned()
}

impl Site {
    /// Makes a cluster in which the key `k` is `v`, with a backup of that.
    pub(super) async fn new(origin: Origin) -> Site {
        let root = tempfile::tempdir().unwrap();
        let backups = root.path().join("srv/backups");
        fs::create_dir_all(&backups).unwrap();
        let member = |name: &str| {
            let flags = ["--election-timeout=3000", &format!("--backup-dir={}", backups.display())];
            let mut member = Member::new(&Subject::kuorum(), &flags);
            member.name = name.to_owned();
            member.set_data_dir(root.path().join(format!("srv/{name}.etcd/")));
            member
        };
        let mut site = Site { members: NAMES.map(member).into(), usual_flags: Vec::new(), root };
        let founders = if origin == Origin::Grown { 1 } else { VOTERS };
        let list = format!("--initial-cluster={}", site.list(0..founders));
        site.members[..founders].iter_mut().for_each(|member| member.flags.push(list.clone()));
        site.start(0..founders).await;
        for number in founders..VOTERS {
            site.add(&site.add_command(number)).await;
        }
        if origin == Origin::Restored {
            site.write(0, "before the restore").await;
            site.back_up().await;
            site.lose(0..VOTERS);
            site.restore_backups().await;
        }
        site.add_learner().await;
        site.write(0, "v").await;
        site.back_up().await;
        site.members.iter_mut().for_each(Member::kill);
        site.usual_flags = site.members.iter().map(|member| member.flags.clone()).collect();
        files::copy(&site.home(), &site.root.path().join("original"));
        site
    }

    /// Starts the cluster as [`Site::new`] has left it.
    pub(super) async fn reset(&mut self) -> &mut Site {
        for (member, flags) in self.members.iter_mut().zip(&self.usual_flags) {
            member.kill();
            member.flags.clone_from(flags);
        }
        fs::remove_dir_all(self.home()).unwrap();
        files::copy(&self.root.path().join("original"), &self.home());
        self.start(0..LEARNER + 1).await;
        self
    }

    pub(super) fn home(&self) -> std::path::PathBuf {
        self.root.path().join("srv")
    }

    pub(super) async fn start(&mut self, numbers: Range<usize>) {
        self.members[numbers.clone()].iter_mut().for_each(Member::start);
        for member in &mut self.members[numbers] {
            member.ready().await;
        }
    }

    /// Ends these members, and deletes their data.
    pub(super) fn lose(&mut self, numbers: Range<usize>) {
        self.members[numbers.clone()].iter_mut().for_each(Member::kill);
        for member in self.members[numbers].iter().filter(|member| member.data_dir().exists()) {
            fs::remove_dir_all(member.data_dir()).unwrap();
        }
    }

    pub(super) async fn write(&self, through: usize, value: &str) {
        self.members[through].client().put_for_sure(kv::put("k", value.to_owned())).await;
    }

    async fn back_up(&self) {
        self.run_until_it_works(&format!("kuorum backup now {}", self.endpoints(0..1))).await;
    }

    pub(super) fn list(&self, numbers: Range<usize>) -> String {
        Vec::from_iter(self.members[numbers].iter().map(|member| format!("{}={}", member.name, member.peer_url())))
            .join(",")
    }

    pub(super) fn endpoints(&self, numbers: Range<usize>) -> String {
        format!("--endpoints={}", Vec::from_iter(self.members[numbers].iter().map(Member::endpoint)).join(","))
    }

    /// Puts this cluster's ports in the place of the example's.
    pub(super) fn for_this_site(&self, script: &str) -> String {
        // Through placeholders, since a port here may be one of the example's.
        let mut script = script.replace("2379", "<client>").replace("2380", "<peer>");
        for (digit, member) in (1..).zip(&self.members) {
            script = script.replace(&format!(":{digit}<client>"), &format!(":{}", member.client_port));
            script = script.replace(&format!(":{digit}<peer>"), &format!(":{}", member.peer_port));
        }
        script
    }

    fn shell(&self, script: &str) -> Printed {
        let programs = [self.members[0].subject.binary.clone(), oracle("etcdctl")];
        let dirs = programs.iter().filter_map(|program| program.parent()).map(Path::to_owned);
        let path = std::env::join_paths(dirs.chain(std::env::split_paths(&std::env::var_os("PATH").unwrap())));
        etcdctl::run(isolated("sh").args(["-ec", script]).current_dir(self.home()).env("PATH", path.unwrap()))
    }

    pub(super) fn run(&self, script: &str) {
        let printed = self.shell(script);
        assert!(printed.success, "{script}: {printed:?}");
    }

    /// For a change of the members, which is refused until all have been connected for five seconds.
    pub(super) async fn run_until_it_works(&self, script: &str) -> String {
        let mut printed;
        eventually!(
            {
                printed = self.shell(script);
                printed.success
            },
            "{script}: {printed:?}"
        );
        printed.stdout
    }

    /// The output of `kuorum status`, with each problem and each step on one line.
    pub(super) fn status(&self) -> String {
        self.shell(&format!("kuorum status --verbose {}", self.endpoints(0..LEARNER + 1))).stdout
    }

    pub(super) async fn status_with(&self, words: &str) -> String {
        let mut status;
        eventually!(
            {
                status = self.status();
                status.contains(words)
            },
            "no {words:?} in {status}"
        );
        status
    }

    fn add_command(&self, number: usize) -> String {
        let member = &self.members[number];
        let role = if number == LEARNER { "--learner" } else { "" };
        format!("etcdctl member add {} {role} --peer-urls={} {}", member.name, member.peer_url(), self.endpoints(0..1))
    }

    pub(super) async fn add_learner(&mut self) {
        self.add(&self.add_command(LEARNER)).await;
    }

    /// Runs `etcdctl member add`, and starts that member with the settings that it prints.
    async fn add(&mut self, command: &str) {
        let printed = self.run_until_it_works(command).await;
        let setting = |name: &str| printed.split(&format!("ETCD_{name}=\"")).nth(1).unwrap().split('"').next().unwrap();
        let member = self.members.iter_mut().find(|member| member.name == setting("NAME")).unwrap();
        member.flags.push(format!("--initial-cluster={}", setting("INITIAL_CLUSTER")));
        member.flags.push(format!("--initial-cluster-state={}", setting("INITIAL_CLUSTER_STATE")));
        member.start_ready().await;
    }

    /// Starts members with further flags, which their next start does not have.
    pub(super) async fn start_once_with(&mut self, numbers: Range<usize>, flags: &str) {
        let flags = Vec::from_iter(flags.split(' ').map(str::to_owned));
        self.members[numbers.clone()].iter_mut().for_each(|member| member.flags.extend_from_slice(&flags));
        self.start(numbers.clone()).await;
        self.members[numbers].iter_mut().for_each(|member| member.flags.truncate(member.flags.len() - flags.len()));
    }

    pub(super) async fn force(&mut self, number: usize) {
        self.force_as_in("## Recover from quorum loss", number).await;
    }

    /// Forces a member with the flags that this section of the manual gives.
    pub(super) async fn force_as_in(&mut self, heading: &str, number: usize) {
        self.start_once_with(number..number + 1, &flags_in(heading, "--force-new-cluster --")).await;
    }

    /// Ends all members, and gives them other client and peer URLs in all their flags.
    pub(super) fn move_all(&mut self) {
        for member in &mut self.members {
            member.kill();
            (member.client_port, member.peer_port) = free_ports();
        }
        let list = format!("--initial-cluster={}", self.list(0..LEARNER + 1));
        for member in &mut self.members {
            member.flags.retain(|flag| !flag.starts_with("--initial-cluster="));
            member.flags.push(list.clone());
        }
    }

    /// "Restore a cluster" from backups, for the voters.
    pub(super) async fn restore_backups(&mut self) {
        let flags = flags_in("## Restore a cluster", "--restore-from=URL");
        self.restore_with(&flags.replace("=URL", &format!("={}", self.home().join("backups").display()))).await;
    }

    /// "Restore a cluster" from a snapshot file, for the voters.
    pub(super) async fn restore_snapshot(&mut self, file: &str) {
        let flags = flags_in("## Restore a cluster", "--restore-from=backup.db");
        self.restore_with(&flags.replace("backup.db", self.home().join(file).to_str().unwrap())).await;
    }

    async fn restore_with(&mut self, flags: &str) {
        self.start_once_with(0..VOTERS, &flags.replace("=ALL", &format!("={}", self.list(0..VOTERS)))).await;
    }

    /// Takes the numbered steps of a status.
    pub(super) async fn take_steps(&mut self, status: &str) {
        let mut survivor = 0;
        let is_number = |word: &str| word.parse::<u32>().is_ok();
        let steps =
            status.lines().filter_map(|line| line.trim().split_once(". ").filter(|(number, _)| is_number(number)));
        for (_, step) in steps {
            let (span, words) = (spans(step).next().unwrap_or_default(), Vec::from_iter(step.split([' ', ',', ':'])));
            let number_of = |name: &str| NAMES.iter().position(|known| *known == name);
            match words[..] {
                ["stop", ..] => words.iter().filter_map(|word| number_of(word)).for_each(|at| self.members[at].kill()),
                ["check" | "keep" | "move", ..] => self.run(span),
                ["start", name, ..] => {
                    survivor = number_of(name).unwrap();
                    self.start_once_with(survivor..survivor + 1, span).await;
                }
                ["when", ..] => assert!(self.shell(&self.at(survivor, span)).stdout.contains("leader"), "{step}"),
                ["rebuild", name, ..] => self.rebuild(number_of(name).unwrap(), survivor, step).await,
                ["do", "not", ..] => {}
                _ => panic!("no operator knows this step: {step}\n{status}"),
            }
        }
    }

    /// Gives a command the endpoint of this member, unless the command has one.
    fn at(&self, number: usize, command: &str) -> String {
        if command.contains("--endpoints=") {
            return command.to_owned();
        }
        format!("{command} {}", self.endpoints(number..number + 1))
    }

    /// Takes the step that brings the member with this number into the cluster of the `survivor`.
    async fn rebuild(&mut self, number: usize, survivor: usize, step: &str) {
        self.members[number].kill();
        let commands = Vec::from_iter(spans(step));
        let [first @ .., rebuild, added_flags] = &commands[..] else { panic!("{step}") };
        for command in first {
            self.run_for(number, &self.at(survivor, command)).await;
        }

        let usual_flags = self.members[number].arguments().join(" ".as_ref()).into_string().unwrap();
        self.run_for(number, &format!("{rebuild} {usual_flags} {added_flags}")).await;
        self.members[number].start_ready().await;
    }

    /// Runs a command for a stopped member. One that asks for the member's peer URL is first run as it is printed,
    /// which must fail and leave the member's data alone.
    async fn run_for(&self, number: usize, command: &str) {
        let member = &self.members[number];
        if command.contains("PEER_URL") {
            let before = files::contents(member.data_dir());
            let printed = self.shell(command);
            assert!(!printed.success && printed.stderr.contains("or unixs: PEER_URL"), "{command}: {printed:?}");
            assert!(files::contents(member.data_dir()) == before, "{command} has changed the data");
        }
        self.run_until_it_works(&command.replace("PEER_URL", &member.peer_url())).await;
    }

    /// Checks that the cluster has its three voters and its learner, this value, and no critical problem.
    pub(super) async fn check_is_whole(&mut self, value: &str) {
        for member in &mut self.members {
            let mut client = member.ready().await;
            eventually!(get(&mut client, "k", true).await.is_ok_and(|found| found == value), "{}", member.log_tail());
        }
        let mut client = self.members[0].client();
        client.put_for_sure(kv::put("written", "afterwards")).await;
        let listed = client.cluster.member_list(pb::MemberListRequest { linearizable: true }).await.unwrap();
        let mut roles =
            Vec::from_iter(listed.into_inner().members.into_iter().map(|member| (member.name, member.is_learner)));
        roles.sort();
        assert_eq!(roles, NAMES.map(|name| (name.to_owned(), name == NAMES[LEARNER])));

        // The comparison of set-aside data may yet raise a problem.
        let is_settled = |status: String| !status.contains("is not compared with") && !status.contains("critical");
        eventually!(is_settled(self.status()), "{}", self.status());
    }
}
