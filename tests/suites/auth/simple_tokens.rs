//! A simple token survives restarts, still ends when it should, and is stored nowhere.

use std::path::Path;
use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::login::{
    Call, add_user, as_root, delete_user, enable, grant_role, log_in, log_in_when_ready, make_all, told,
};
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{metric_sum, run_with};
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, files, kv};

const USERS: [&str; 3] = ["root", "ann", "bob"];

/// Enables authentication, and returns a token for each of [`USERS`].
async fn log_all_in(member: &Member) -> Vec<String> {
    let channel = member.client().channel;
    make_all(&channel, &USERS.map(|user| add_user(user, user)), None).await;
    make_all(&channel, &[grant_role("root", "root"), enable()], None).await;
    let mut tokens = Vec::new();
    for user in USERS {
        tokens.push(log_in(&channel, user, user).await.unwrap());
    }
    tokens
}

/// Uses each token. A member that waits for an election is asked again.
async fn accepted(member: &Member, tokens: &[String]) -> Vec<bool> {
    let call = Call::new("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {});
    let mut accepted = Vec::new();
    for token in tokens {
        let mut answer;
        eventually!(
            {
                answer = told(&member.client().channel, &call, Some(token)).await;
                answer.starts_with("ok") || answer.ends_with("invalid auth token")
            },
            "{answer}"
        );
        accepted.push(answer.starts_with("ok"));
    }
    accepted
}

#[tokio::test]
async fn a_rolling_restart_keeps_the_tokens_that_no_change_has_ended() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &["--bcrypt-cost=4", "--auth-token-ttl=7200"]).await;
    let tokens = log_all_in(&cluster.members[0]).await;
    for member in &mut cluster.members {
        member.stop();
        member.start_ready().await;
        assert_eq!(accepted(member, &tokens).await, [true; 3]);
    }

    let down = cluster.members.iter().position(|member| !leads(member)).unwrap();
    cluster.members[down].kill();
    let channel = cluster.client((down + 1) % 3).channel;
    let password =
        pb::AuthUserChangePasswordRequest { name: "ann".into(), password: "new".into(), ..Default::default() };
    let changes =
        [Call::new("/etcdserverpb.Auth/UserChangePassword", &password), delete_user("bob"), add_user("bob", "bob")];
    make_all(&channel, &changes, Some(&tokens[0])).await;
    let member = &mut cluster.members[down];
    member.start_ready().await;
    assert_eq!(accepted(member, &tokens).await, [true, false, false]);

    member.stop();
    std::fs::write(member.data_dir().join("member/logins"), [7; 100]).unwrap();
    member.start_ready().await;
    member.wait_for_log("the saved logins can't be read");
    eventually!(accepted(member, &tokens).await == [true, false, false], "the others have not told of their tokens");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_that_applies_a_login_late_revives_no_expired_token() {
    let cluster = Cluster::started(&Subject::kuorum(), 3, &["--bcrypt-cost=4", "--auth-token-ttl=3"]).await;
    let late = cluster.members.iter().find(|member| !leads(member)).unwrap();
    let others: Vec<&Member> = cluster.members.iter().filter(|member| member.id() != late.id()).collect();
    late.signal("STOP");
    let tokens = log_all_in(others[0]).await;
    tokio::time::sleep(Duration::from_secs(4)).await;
    late.signal("CONT");

    // A member refuses a token only after it has applied the login. The later rounds follow an exchange of tokens.
    eventually!(metric_sum(late, "etcd_debugging_auth_revision") > 1.0, "the member does not catch up");
    log_in_when_ready(&late.client().channel, "root", "root").await;
    for _ in 0..3 {
        for member in [late, others[0], others[1]] {
            assert_eq!(accepted(member, &tokens).await, [false; 3]);
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

#[tokio::test]
async fn a_token_outlives_the_member_that_has_just_issued_it() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &["--bcrypt-cost=4", "--auth-token-ttl=7200"]).await;
    let tokens = log_all_in(&cluster.members[0]).await;
    cluster.members[0].kill();
    log_in_when_ready(&cluster.client(1).channel, "root", "root").await;
    assert_eq!(accepted(&cluster.members[1], &tokens).await, [true; 3]);
}

fn leads(member: &Member) -> bool {
    metric_sum(member, "etcd_server_is_leader") > 0.0
}

#[tokio::test]
async fn a_lone_member_keeps_its_tokens_until_they_expire_and_no_file_has_one() {
    let mut member = Member::started(&Subject::kuorum(), &["--bcrypt-cost=4", "--auth-token-ttl=7200"]).await;
    let mut tokens = log_all_in(&member).await;
    member.stop();
    let client = member.start_ready().await;
    tokens.push(log_in(&client.channel, "ann", "ann").await.unwrap());
    member.stop();
    member.start_ready().await;
    member.kill();
    member.start_ready().await;
    assert_eq!(accepted(&member, &tokens).await, [true; 4]);

    member.stop();
    assert_not_stored(member.home(), &tokens);
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    let mut arguments = member.arguments();
    arguments.push("--auth-token-ttl=1".into());
    member.start_with(&arguments);
    member.ready().await;
    assert_eq!(accepted(&member, &tokens).await, [false; 4]);
}

#[tokio::test]
async fn no_backup_has_a_token_or_its_hash() {
    let backups = tempfile::tempdir().unwrap();
    let target = format!("--backup-to={}", backups.path().display());
    let member = Member::started(&Subject::kuorum(), &["--bcrypt-cost=4", &target]).await;
    let back_up = || {
        let printed = run_with(&[("KUORUM_USER", "root:root")], &["backup", "now", "--endpoints", &member.endpoint()]);
        assert_eq!(printed.code, 0, "{printed:?}");
    };
    back_up();
    let tokens = log_all_in(&member).await;
    as_root(&member.client().channel, &Call::new("/etcdserverpb.KV/Put", &kv::put("k", "QwErTzUiOpAsDfGh"))).await;
    back_up();
    assert!(is_stored(backups.path(), "QwErTzUiOpAsDfGh"), "the search can't read backups");
    assert_not_stored(backups.path(), &tokens);
    assert!(is_stored(member.data_dir(), "sha256:") && !is_stored(backups.path(), "sha256:"));
}

fn assert_not_stored(dir: &Path, tokens: &[String]) {
    for token in tokens {
        assert!(!is_stored(dir, token.split_once('.').unwrap().0), "{} has {token}", dir.display());
    }
}

fn is_stored(dir: &Path, text: &str) -> bool {
    // Files may come and go. The rest of a long one is preallocated.
    let mut contents = files::below(dir).into_iter().filter_map(|path| std::fs::read(path).ok());
    contents.any(|bytes| String::from_utf8_lossy(&bytes[..bytes.len().min(1 << 20)]).contains(text))
}
