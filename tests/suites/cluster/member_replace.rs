//! `kuorum member replace`, as an operator runs it.

use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{ChildStdout, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::certificates::{Authority, Secured};
use kuorum_tests::client::Client;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{Printed, ask};
use kuorum_tests::plugin_file::PluginFile;
use kuorum_tests::ports::free_ports;
use kuorum_tests::process::{KillOnDrop, signal};
use kuorum_tests::subject::{Subject, isolated};
use kuorum_tests::{block_on, login};
use serde_json::{Value, json};

/// A run that takes longer counts as a hang.
const DONE_WITHIN: Duration = Duration::from_secs(120);
/// Saves the five seconds for which members must have been connected before a change.
const STRICT_OFF: &str = "--strict-reconfig-check=false";

/// A run of the command, with JSON output. It ends when dropped.
struct Run {
    child: KillOnDrop,
    out: BufReader<ChildStdout>,
}

impl Run {
    fn begin(endpoint: &Member, old: &str, new: &Member, timeout: Duration) -> Run {
        let mut command = isolated(Subject::kuorum().binary);
        command.args(["member", "replace", old, "--with", &format!("{}={}", new.name, new.peer_url())]);
        command.args(["--endpoints", &endpoint.endpoint(), "--output", "json"]);
        command.arg(format!("--timeout={}", timeout.as_secs())).env("KUORUM_USER", "root:root");
        if let Some(Secured { authorities, client, .. }) = &endpoint.secured {
            command.env("KUORUM_CACERT", authorities);
            command.env("KUORUM_CERT", &client.certificate).env("KUORUM_KEY", &client.key);
        }
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        Run { out: BufReader::new(child.stdout.take().unwrap()), child: KillOnDrop(child) }
    }

    /// Waits for the flags, and gives them to the new member. It keeps the client port that is reserved for it.
    fn configure(&mut self, new: &mut Member) {
        let mut line = String::new();
        self.out.read_line(&mut line).unwrap();
        let event: Value = serde_json::from_str(&line).unwrap_or_else(|_| panic!("{:?}", self.ended()));
        let flags = event["flags"].as_array().unwrap().iter().map(|flag| flag.as_str().unwrap().to_owned());
        new.flags.extend(flags.filter(|flag| !flag.contains("-client-urls=")));
    }

    fn ended(&mut self) -> Printed {
        let mut out = String::new();
        let mut err = String::new();
        self.out.read_to_string(&mut out).unwrap();
        self.child.0.stderr.take().unwrap().read_to_string(&mut err).unwrap();
        Printed { code: self.child.0.wait().unwrap().code().unwrap(), out, err }
    }

    #[track_caller]
    fn fails_with(mut self, part: &str) {
        let printed = self.ended();
        assert!(printed.code == 1 && printed.err.lines().last().unwrap().contains(part), "{printed:?}");
    }
}

fn named(name: &str, flags: &[&str]) -> Member {
    let mut member = Member::new(&Subject::kuorum(), &[&["--election-timeout=3000"], flags].concat());
    member.name = name.to_owned();
    member
}

/// The sorted names of the members. A learner's ends in `?`.
async fn names(asked: &Member) -> Vec<String> {
    let listed = asked.client().cluster.member_list(pb::MemberListRequest { linearizable: true }).await;
    let name = |member: pb::Member| member.name + if member.is_learner { "?" } else { "" };
    let mut names: Vec<String> = listed.unwrap().into_inner().members.into_iter().map(name).collect();
    names.sort();
    names
}

/// Writes through a member until `stop` is set, and returns the number of writes. Any failure panics.
fn write_until(member: &Member, stop: &Arc<AtomicBool>) -> std::thread::JoinHandle<i64> {
    let endpoint = member.endpoint();
    let stop = Arc::clone(stop);
    let writer = async move || {
        let client = Client::new(&endpoint);
        let mut writes = 0;
        while !stop.load(Ordering::Relaxed) {
            client.put("/guarded/k", "v").await.expect("no write fails at a member that stays");
            writes += 1;
        }
        writes
    };
    std::thread::spawn(move || block_on(async { futures::future::join_all([writer(), writer()]).await.iter().sum() }))
}

#[tokio::test]
#[ignore = "slow"]
async fn all_members_are_replaced_under_load_without_a_failed_write() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &[STRICT_OFF]);
    cluster.members[2].flags.push(format!("--advertise-client-urls=http://127.0.0.1:{}", free_ports().0));
    cluster.start().await;
    let manifest = json!({
        "name": "guard",
        "version": "1",
        "description": "Refuses values longer than 1 KiB.",
        "admission": {"match": [{"ops": ["put"], "prefix": "/guarded/"}]},
    });
    let file = cluster.members[0].home().join("guard.wasm");
    std::fs::write(&file, PluginFile::golden("c-guard").with_manifest(&manifest).bytes()).unwrap();
    ask(&cluster.members[0], &["load", file.to_str().unwrap()]).json();
    ask(&cluster.members[0], &["activate", "guard"]).json();

    let mut writes = 0;
    // The first leads, and is the only endpoint. The second follows, and keeps its name. The third leads out of reach.
    for (name, leader, asked, said) in
        [("m1", 0, 0, "moved leadership"), ("n2", 1, 0, "removed n2"), ("m3", 0, 1, "leadership by itself")]
    {
        cluster.make_leader(leader).await;
        let mut new = named(name, &[STRICT_OFF]);
        let stop = Arc::new(AtomicBool::new(false));
        let writers: Vec<_> = cluster.members[1..].iter().map(|member| write_until(member, &stop)).collect();
        let mut run = Run::begin(&cluster.members[asked], &cluster.members[0].name, &new, DONE_WITHIN);
        let mut old = cluster.members.remove(0);
        run.configure(&mut new);
        new.start();
        let printed = run.ended();
        assert_eq!(printed.json()["old"]["name"], old.name.as_str());
        assert!(printed.err.contains(said), "{printed:?}");
        assert!(old.exited_within(DONE_WITHIN).expect("a removed member ends").success());
        stop.store(true, Ordering::Relaxed);
        writes += writers.into_iter().map(|writer| writer.join().unwrap()).sum::<i64>();
        let denied = new.client().put("/guarded/k", &"v".repeat(2_000)).await.unwrap_err();
        assert_ne!(denied.code(), tonic::Code::Unavailable, "{denied}");
        cluster.members.push(new);
    }
    assert_eq!(names(&cluster.members[0]).await, ["m1", "m3", "n2"]);
    assert!(writes > 0);
    assert_eq!(cluster.aligned().await.0, 1 + writes, "each write is applied once");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_dead_member_is_replaced_over_several_runs() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    cluster.members[2].kill();
    let asked = &cluster.members[0];
    let mut new = named("m", &[]);
    Run::begin(asked, "n33", &new, DONE_WITHIN).fails_with("no member has the name or ID 'n33'");
    Run::begin(asked, "n2", &new, DONE_WITHIN).fails_with("no response from n3");
    assert_eq!(names(asked).await, ["n1", "n2", "n3"]);

    Run::begin(asked, "n3", &new, Duration::from_secs(1)).fails_with("m has not started");
    let mut run = Run::begin(asked, "n3", &new, DONE_WITHIN);
    run.configure(&mut new);
    signal(run.child.0.id(), "INT");
    run.fails_with("etcdctl member remove");
    assert_eq!(names(asked).await, ["?", "n1", "n2"]);

    let mut runs = [(); 2].map(|()| Run::begin(asked, "n3", &new, DONE_WITHIN));
    runs.iter_mut().for_each(|run| run.configure(&mut new));
    new.start();
    for run in &mut runs {
        assert_eq!(run.ended().json()["new"]["name"], "m");
    }
    let again = Run::begin(asked, "n3", &new, DONE_WITHIN).ended();
    assert!(again.json()["changed"] == false && again.err.contains("'n3' is not a member"), "{again:?}");
    Run::begin(asked, "n2", asked, DONE_WITHIN).fails_with("is a voter already");
    assert_eq!(names(asked).await, ["m", "n1", "n2"]);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_sole_member_is_replaced_over_tls_while_tokens_expire() {
    let dir = tempfile::tempdir().unwrap();
    let secured = Secured::by(&Authority::new(dir.path(), "ca"));
    let flags = [STRICT_OFF, "--auth-token-ttl=2", "--bcrypt-cost=4"];
    let mut old = named("old", &flags);
    let mut new = named("new", &flags);
    (old.secured, new.secured) = (Some(secured.clone()), Some(secured));
    let channel = old.start_ready().await.channel;
    let root = [login::add_user("root", "root"), login::add_role("root"), login::grant_role("root", "root")];
    login::make_all(&channel, &root, None).await;
    login::make_all(&channel, &[login::enable()], None).await;

    let mut run = Run::begin(&old, "old", &new, DONE_WITHIN);
    run.configure(&mut new);
    // A token that is in use does not expire, so the command is paused.
    let id = run.child.0.id();
    signal(id, "STOP");
    new.start();
    tokio::time::sleep(Duration::from_millis(3_500)).await;
    signal(id, "CONT");
    let result = run.ended().json();
    assert_eq!(result["voters"], json!([result["new"]]));
    old.exited_within(DONE_WITHIN).expect("a removed member ends");
}
