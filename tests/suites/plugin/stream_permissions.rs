//! The long-lived streams of the plugin service end when their user loses permission.

use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use kuorum_proto::etcdserverpb as pb;
use kuorum_proto::kuorum::v1::plugin_upload_request::Part;
use kuorum_proto::kuorum::v1::{PluginRecordRequest, PluginTailRequest, PluginUploadBegin, PluginUploadRequest};
use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang;
use kuorum_tests::login::{Call, add_user, as_root, delete_user, enable, grant_role, log_in, make_all, revoke_role};
use kuorum_tests::plugin_command::ask;
use kuorum_tests::process::KillOnDrop;
use kuorum_tests::subject::{Subject, workspace};
use kuorum_tests::{kv, raw};
use tokio::task::JoinHandle;
use tonic::Code;
use tonic::transport::Channel;

use crate::plugin::{component, load};

const ENDED_WITHIN: Duration = Duration::from_secs(60);

/// A member with the plugin `guard` active, and these users with the role root. Authentication is not enabled yet.
async fn member_with(flag: &str, users: &[&str]) -> (Cluster, Channel) {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &["--bcrypt-cost=4", flag]).await;
    load(&cluster, 0, &component(&cluster, "one", 0), &[]).json();
    ask(&cluster.members[0], &["activate", "guard"]).json();
    let channel = cluster.client(0).channel;
    for name in users.iter().chain(&["root"]) {
        make_all(&channel, &[add_user(name, name), grant_role(name, "root")], None).await;
    }
    (cluster, channel)
}

fn jwt(ttl: &str) -> String {
    let key = workspace().join("tests/suites/wire/keys/secret.txt");
    format!("--auth-token=jwt,sign-method=HS256,priv-key={},ttl={ttl}", key.display())
}

fn put(key: &str) -> Call {
    Call::new("/etcdserverpb.KV/Put", &kv::put(format!("/guarded/{key}"), ""))
}

/// Record, Tail and Upload of one caller. Each gives all that it was sent, and the code of its end.
struct Streams(Vec<JoinHandle<(String, Code)>>);

impl Streams {
    async fn open(channel: &Channel, user: Option<&str>) -> Streams {
        let token = match user {
            Some(user) => Some(log_in(channel, user, user).await.unwrap()),
            None => None,
        };
        let begin = PluginUploadBegin { sha256: vec![7; 32].into(), component_bytes: 100, content: None };
        let calls = [
            Call::new("/kuorum.v1.Plugins/Upload", &PluginUploadRequest { part: Some(Part::Begin(begin)) }),
            Call::new("/kuorum.v1.Plugins/Record", &PluginRecordRequest::default()),
            Call::new("/kuorum.v1.Plugins/Tail", &PluginTailRequest { name: "guard".to_owned() }),
        ];
        let mut tasks = Vec::new();
        for call in calls {
            let channel = channel.clone();
            let token = token.clone();
            let is_upload = call.method.ends_with("Upload");
            let messages = tokio_stream::once(call.message).chain(tokio_stream::pending::<Bytes>());
            let opening = async move {
                raw::open(&channel, call.method, messages, token.as_deref().map(|token| ("token", token))).await
            };
            // An upload is answered only at its end.
            tasks.push(match is_upload {
                true => tokio::spawn(async move { (String::new(), opening.await.unwrap_err().code()) }),
                false => tokio::spawn(read(opening.await.unwrap())),
            });
        }
        Streams(tasks)
    }

    /// Waits for the end of all, and checks that none was told of a key with `later` in it.
    async fn end_with(self, expected: Code) {
        for task in self.0 {
            let (sent, code) = hang::timeout(ENDED_WITHIN, task).await.expect("the stream ends").unwrap();
            assert_eq!((code, sent.contains("later")), (expected, false), "{sent}");
        }
    }
}

async fn read(mut stream: tonic::Streaming<Bytes>) -> (String, Code) {
    let mut sent = String::new();
    loop {
        match stream.message().await {
            Ok(Some(message)) => sent.push_str(&String::from_utf8_lossy(&message)),
            Ok(None) => return (sent, Code::Ok),
            Err(status) => return (sent, status.code()),
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn streams_end_with_their_user_and_show_nothing_later() {
    for (flag, deleted) in [("--auth-token=simple", Code::Unauthenticated), (&jwt("1h"), Code::FailedPrecondition)] {
        let (_cluster, channel) = member_with(flag, &["deleted", "revoked", "changed"]).await;
        let nobody = Streams::open(&channel, None).await;
        make_all(&channel, &[enable()], None).await;
        as_root(&channel, &put("later")).await;
        nobody.end_with(Code::InvalidArgument).await;
        let root = Streams::open(&channel, Some("root")).await;
        let name = "changed".to_owned();
        let password = "other".to_owned();
        let change = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
        for (user, call, code) in [
            ("deleted", delete_user("deleted"), deleted),
            ("revoked", revoke_role("revoked", "root"), Code::PermissionDenied),
            ("changed", Call::new("/etcdserverpb.Auth/UserChangePassword", &change), Code::Unauthenticated),
        ] {
            let streams = Streams::open(&channel, Some(user)).await;
            as_root(&channel, &call).await;
            as_root(&channel, &put("later")).await;
            streams.end_with(code).await;
        }
        assert!(!root.0.iter().any(JoinHandle::is_finished), "changes of other users end no stream");
    }
}

/// Starts `kuorum plugin` in a user's name.
fn spawn_as(cluster: &Cluster, user: &str, words: &[&str]) -> KillOnDrop {
    let mut command = Command::new(Subject::kuorum().binary);
    command.arg("plugin").args(words).args(["--endpoints", &cluster.members[0].endpoint()]);
    command.env("KUORUM_USER", format!("{user}:{user}")).stdout(Stdio::null()).stderr(Stdio::piped());
    KillOnDrop(command.spawn().unwrap())
}

#[tokio::test]
#[ignore = "slow"]
async fn idle_streams_end_with_their_token_and_commands_only_with_their_user() {
    let check = async |flag: &str| {
        let (cluster, channel) = member_with(flag, &["ann"]).await;
        make_all(&channel, &[enable()], None).await;
        let file = cluster.members[0].home().join("traffic");
        let mut record = spawn_as(&cluster, "ann", &["record", "--for", "120s", "--out", file.to_str().unwrap()]);
        let mut tail = spawn_as(&cluster, "ann", &["tail", "guard"]);
        let mut errors = BufReader::new(record.0.stderr.take().unwrap());
        let mut said = String::new();
        errors.read_line(&mut said).unwrap();
        assert!(said.starts_with("recording "), "{said}");
        Streams::open(&channel, Some("root")).await.end_with(Code::Unauthenticated).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(record.0.try_wait().unwrap().is_none() && tail.0.try_wait().unwrap().is_none());
        as_root(&channel, &revoke_role("ann", "root")).await;
        errors.read_to_string(&mut said).unwrap();
        assert!(said.contains("permission denied: set KUORUM_USER"), "{said}");
        assert_eq!([record.0.wait().unwrap().code(), tail.0.wait().unwrap().code()], [Some(1); 2]);
        said
    };
    assert!(!check("--auth-token-ttl=5").await.contains("logged in again"), "a simple token is kept alive");
    assert!(check(&jwt("4s")).await.contains("logged in again"));
}
