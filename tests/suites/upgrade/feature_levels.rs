//! Feature levels: who raises the level and when, and what a finalized cluster refuses.
//!
//! A member with `--max-feature-level=0` stands for an older build. It speaks and writes what such a build does.

use std::io::Write as _;
use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_proto::kuorum::v1::LevelCommand;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::etcdctl::etcdctl;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{Printed, run_with};
use kuorum_tests::subject::Subject;
use prost::Message as _;
use serde_json::{Value, json};

use crate::cluster::get;
use crate::cluster::unknown_peers::{FORWARD, frame, greet};
use crate::storage::corrupt_members::rebuild;

const OLD: &str = "--max-feature-level=0";
/// Lets members be added and rebuilt without five seconds of good health.
const LAX: &str = "--strict-reconfig-check=false";
const QUICK: &str = "--election-timeout=1000";
const DONE_WITHIN: Duration = Duration::from_secs(60);

fn upgrade(member: &Member, command: &str) -> Printed {
    run_with(&[], &["upgrade", command, "--endpoints", &member.endpoint(), "--output", "json"])
}

/// Waits until a member's status has these levels for the members, in ascending order.
fn reports(member: &Member, levels: &[u64]) -> Value {
    let deadline = HangDeadline::after(DONE_WITHIN);
    loop {
        let status = upgrade(member, "status").json();
        let mut found: Vec<_> =
            status["members"].as_array().unwrap().iter().map(|member| member["level"].as_u64()).collect();
        found.sort_unstable();
        if found.into_iter().eq(levels.iter().copied().map(Some)) {
            return status;
        }
        assert!(!deadline.has_passed(), "{status}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Whether older builds refuse the directory. They begin by creating a file of this name.
fn is_fenced(member: &Member) -> bool {
    member.data_dir().join("member/lock").is_dir()
}

/// Restarts a member as the old or the new build, without waiting.
fn restart(member: &mut Member, flags: &[&str]) {
    member.kill();
    member.flags.retain(|flag| flag != OLD);
    member.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
    member.start();
}

/// Restarts a member that must refuse to start, with these words.
fn refuses(member: &mut Member, flags: &[&str], words: &str) {
    restart(member, flags);
    assert_eq!(member.exited_within(DONE_WITHIN).expect("it ends").code(), Some(1));
    let log = member.log();
    let last = log.lines().last().unwrap();
    assert!(last.contains(words) && !last.contains("corrupt"), "{last}");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_new_or_restored_member_serves_at_the_highest_level_and_names_its_build() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    let status = upgrade(&member, "status").json();
    assert_eq!((&status["level"], &status["can_finalize"], is_fenced(&member)), (&json!(13), &json!(false), true));
    assert_eq!(upgrade(&member, "finalize").json(), json!({ "previous_level": 13, "level": 13 }));
    let commit = status["members"][0]["commit"].as_str().unwrap();
    assert!(run_with(&[], &["--version"]).out.contains(&format!("\nGit SHA: {commit}\n")));
    assert!(member.log().contains(&format!("\"git-sha\":\"{commit}\"")));
    let metrics = kuorum_tests::plugin_command::metrics(&member);
    assert!(metrics.contains(&format!("commit=\"{commit}\"")) && metrics.contains("\nkuorum_feature_level 13\n"));

    let file = member.home().join("snapshot.db").display().to_string();
    assert!(etcdctl(&member.endpoint(), &["snapshot", "save", &file]).success);
    for (flags, level) in [(&[][..], 13), (&["--max-feature-level=1"], 1), (&[OLD], 0)] {
        let restore = format!("--restore-from={file}");
        let restored = Member::started(&Subject::kuorum(), &[&[restore.as_str()], flags].concat()).await;
        assert_eq!(upgrade(&restored, "status").json()["level"], level);
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_takeover_at_level_0_stays_there_until_root_finalizes() {
    let mut member = Member::started(&Subject::etcd(), &[]).await;
    for command in ["user add root:secret", "user add reader:secret", "user grant-role root root", "auth enable"] {
        assert!(etcdctl(&member.endpoint(), &command.split(' ').collect::<Vec<_>>()).success);
    }
    // etcd logs this read.
    assert!(etcdctl(&member.endpoint(), &["--user=root:secret", "user", "list"]).success);
    member.subject = Subject::kuorum();
    restart(&mut member, &[OLD]);
    member.wait_for_log("took over the data of etcd");
    restart(&mut member, &[]);
    let endpoint = member.endpoint();
    let run = |user, command| {
        run_with(&[("KUORUM_USER", user)], &["upgrade", command, "--endpoints", &endpoint, "--output", "json"])
    };
    let deadline = HangDeadline::after(DONE_WITHIN);
    while run("root:secret", "status").code != 0 {
        assert!(!deadline.has_passed(), "{}", member.log_tail());
    }
    assert!(run("reader:secret", "finalize").refusal().contains("permission denied"));
    assert!(!is_fenced(&member) && !member.log().contains("not a valid command"));
    assert_eq!(run("root:secret", "finalize").json(), json!({ "previous_level": 0, "level": 13 }));
    assert!(is_fenced(&member));
}

#[tokio::test]
#[ignore = "slow"]
async fn finalizing_waits_for_every_member_and_then_keeps_old_builds_out() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &[QUICK, "--rebuild-if-damaged"]);
    cluster.members[2].flags.push(OLD.to_owned());
    cluster.start().await;
    cluster.client(2).put("k", "mixed").await.unwrap();
    assert!(upgrade(&cluster.members[0], "finalize").refusal().contains("accepts feature levels up to 0"));
    cluster.members[2].kill();
    let refused = upgrade(&cluster.members[0], "finalize");
    assert!(refused.refusal().contains("member n3 (") && refused.err.contains("is unreachable"), "{refused:?}");

    // Founders of mixed builds leave the decision to the operator.
    restart(&mut cluster.members[2], &[]);
    cluster.members[2].ready().await;
    assert_eq!(reports(&cluster.members[2], &[0, 0, 0])["can_finalize"], true);
    assert!(!cluster.members.iter().any(is_fenced));

    // One member can't write its fence, so the others stay between the two steps.
    let obstacle = cluster.members[1].data_dir().join("member/lock.new");
    std::fs::write(&obstacle, "").unwrap();
    assert!(upgrade(&cluster.members[0], "finalize").refusal().contains("has not marked its data directory"));
    std::fs::remove_file(obstacle).unwrap();
    cluster.kill();
    cluster.start().await;
    assert!(reports(&cluster.members[0], &[0, 0, 0])["next"].as_str().unwrap().contains("interrupted"));
    assert_eq!(upgrade(&cluster.members[1], "finalize").json(), json!({ "previous_level": 0, "level": 13 }));
    reports(&cluster.members[2], &[13, 13, 13]);

    refuses(&mut cluster.members[2], &[OLD], "needs feature level 13");
    let newer = cluster.members[2].data_dir().join("member/lock/level-99");
    std::fs::write(&newer, "").unwrap();
    refuses(&mut cluster.members[2], &[], "needs feature level 99");
    std::fs::remove_file(newer).unwrap();
    cluster.kill();
    restart(&mut cluster.members[2], &["--force-new-cluster"]);
    assert_eq!(get(&mut cluster.members[2].ready().await, "k", false).await.unwrap(), "mixed");
    reports(&cluster.members[2], &[13]);
}

#[tokio::test]
#[ignore = "slow"]
async fn the_last_founder_raises_the_level_and_later_members_are_fenced() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &[QUICK, LAX]);
    cluster.members[..2].iter_mut().for_each(Member::start);
    cluster.members[0].ready().await;
    assert!(!is_fenced(&cluster.members[0]));
    cluster.members[2].start();
    reports(&cluster.members[0], &[13, 13, 13]);

    let joining = cluster.joining(&Subject::kuorum(), &[OLD]);
    let add = pb::MemberAddRequest { peer_ur_ls: vec![cluster.members[joining].peer_url()], is_learner: true };
    cluster.client(0).cluster.member_add(add).await.unwrap();
    cluster.members[joining].start();
    for number in [0, joining] {
        cluster.members[number].wait_for_log("knows feature levels up to 0, and the cluster is finalized at level 13");
    }
    assert!(!is_fenced(&cluster.members[joining]));
    restart(&mut cluster.members[joining], &[]);
    reports(&cluster.members[0], &[13, 13, 13, 13]);
    assert!(is_fenced(&cluster.members[joining]));

    cluster.members[joining].kill();
    rebuild(&cluster.members[joining]);
    let member_dir = cluster.members[joining].data_dir().join("member");
    assert!(is_fenced(&cluster.members[joining]) && !member_dir.join("store").exists());
}

#[tokio::test]
async fn no_forwarded_proposal_stops_the_cluster() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    let header = member.client().status().await.header.unwrap();
    let level = Some(Box::new(LevelCommand { level: 99, confirmed: vec![header.member_id] }));
    let raise = Some(pb::RequestHeader { level, ..pb::RequestHeader::default() });
    let raise = pb::InternalRaftRequest { header: raise, ..pb::InternalRaftRequest::default() }.encode_to_vec();
    for (entry, words) in [(vec![12 << 3, 0], "this version does not know"), (raise, "to feature level 99")] {
        let length = u32::try_from(entry.len()).unwrap().to_le_bytes();
        let mut connection = greet(&member, header.cluster_id, 7, header.member_id, &member.peer_url());
        connection.write_all(&frame(FORWARD, &[&[0; 9][..], &length, &entry].concat())).unwrap();
        member.wait_for_log(words);
    }
    member.client().put("k", "v").await.unwrap();
}
