//! A client that can log in can always watch, however old its stream is. An ended login grants no new watch.

use std::time::Duration;

use bytes::Bytes;
use kuorum_proto::etcdserverpb as pb;
use kuorum_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use kuorum_tests::client::Client;
use kuorum_tests::login::{Call, add_role, add_user, as_root, delete_user, enable, grant_role, log_in, make_all};
use kuorum_tests::member::Member;
use kuorum_tests::subject::{Subject, workspace};
use kuorum_tests::{eventually, kv, raw};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status, Streaming};

/// Long enough that a busy machine still uses a token in time.
const TTL: Duration = Duration::from_secs(5);

fn jwt(ttl: Duration) -> String {
    let key = workspace().join("tests/suites/wire/keys/secret.txt");
    format!("--auth-token=jwt,sign-method=HS256,priv-key={},ttl={}s", key.display(), ttl.as_secs())
}

/// A member with the users root and ann, who both have the role root. Authentication is not enabled yet.
async fn member_with(flag: &str) -> (Member, Channel) {
    let member = Member::started(&Subject::kuorum(), &["--bcrypt-cost=4", flag]).await;
    let channel = member.client().channel;
    for user in ["root", "ann"] {
        make_all(&channel, &[add_user(user, user), grant_role(user, "root")], None).await;
    }
    (member, channel)
}

async fn log_ann_in(channel: &Channel) -> String {
    log_in(channel, "ann", "ann").await.unwrap()
}

fn put(key: &'static str) -> Call {
    Call::new("/etcdserverpb.KV/Put", &kv::put(key, ""))
}

struct WatchStream {
    requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
}

impl WatchStream {
    async fn open(member: &Member, headers: &[(&'static str, &str)]) -> Self {
        Self::open_with(member.client(), headers).await
    }

    async fn open_with(mut client: Client, headers: &[(&'static str, &str)]) -> Self {
        let (requests, queued) = mpsc::channel(1);
        let mut request = Request::new(ReceiverStream::new(queued));
        for (name, value) in headers {
            request.metadata_mut().insert(*name, value.parse().unwrap());
        }
        Self { requests, responses: client.watch.watch(request).await.unwrap().into_inner() }
    }

    async fn next(&mut self) -> Result<pb::WatchResponse, Status> {
        Ok(self.responses.message().await?.expect("a watch stream ends only with an error"))
    }

    /// Asks for a watcher, and returns the next response.
    async fn create(&mut self, key: &'static str) -> Result<pb::WatchResponse, Status> {
        self.requests.send(kv::create_watch(kv::watch(key, ""))).await.unwrap();
        self.next().await
    }

    async fn watch(&mut self, key: &'static str) -> i64 {
        let created = self.create(key).await.unwrap();
        assert!(created.created && !created.canceled, "{created:?}");
        created.watch_id
    }

    /// Asks for a watcher, and expects the last progress of the one with this id, and then the end of the stream.
    async fn assert_ends(mut self, id: i64, revision: i64, reason: &str) {
        let progress = self.create("new").await.unwrap();
        assert_eq!((progress.watch_id, progress.header.unwrap().revision), (id, revision));
        assert!(!progress.created && !progress.canceled && progress.events.is_empty());
        let ended = self.next().await.unwrap_err();
        assert_eq!(ended.code(), Code::Unavailable);
        assert!(ended.message().contains(reason), "{ended}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn an_open_watch_and_a_wait_for_a_lock_keep_their_simple_tokens_alive() {
    const LOCK: &str = "/v3lockpb.Lock/Lock";
    let (member, channel) = member_with(&format!("--auth-token-ttl={}", TTL.as_secs())).await;
    make_all(&channel, &[enable()], None).await;
    let mut stream = WatchStream::open(&member, &[("token", &log_ann_in(&channel).await)]).await;
    stream.watch("old").await;
    let lock = LockRequest { name: "lock".into(), lease: 0 };
    let held = LockResponse::decode(as_root(&channel, &Call::new(LOCK, &lock)).await).unwrap();
    let (waiting, unused) = (log_ann_in(&channel).await, log_ann_in(&channel).await);

    let release = async {
        tokio::time::sleep(2 * TTL).await;
        as_root(&channel, &Call::new("/v3lockpb.Lock/Unlock", &UnlockRequest { key: held.key })).await;
    };
    let (locked, ()) = tokio::join!(raw::call_as(&channel, LOCK, lock.encode_to_vec(), Some(&waiting)), release);
    locked.unwrap();
    stream.watch("new").await;
    let refused = raw::call_as(&channel, "/etcdserverpb.Maintenance/Status", Bytes::new(), Some(&unused)).await;
    assert_eq!(refused.unwrap_err().code(), Code::Unauthenticated);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_new_watch_ends_a_stream_whose_jwt_has_expired() {
    let (member, channel) = member_with(&jwt(TTL)).await;
    make_all(&channel, &[enable()], None).await;
    let token = log_ann_in(&channel).await;
    let mut stream = WatchStream::open(&member, &[("token", &token)]).await;
    let id = stream.watch("old").await;
    let status = || raw::call_as(&channel, "/etcdserverpb.Maintenance/Status", Bytes::new(), Some(&token));
    eventually!(status().await.is_err(), "the token does not expire");

    // The open watch continues until then.
    as_root(&channel, &put("old")).await;
    assert_eq!(stream.next().await.unwrap().events.len(), 1);
    stream.assert_ends(id, 2, "invalid auth token").await;

    // jetcd comes back with the same token, and logs in again when it reads this.
    let refused = WatchStream::open(&member, &[("token", &token)]).await.create("new").await.unwrap();
    assert!(refused.created && refused.canceled, "{refused:?}");
    assert!(refused.cancel_reason.contains("etcdserver: invalid auth token"), "{refused:?}");
    WatchStream::open(&member, &[("token", &log_ann_in(&channel).await)]).await.watch("new").await;
}

#[tokio::test]
async fn a_new_watch_ends_a_stream_whose_login_a_change_of_users_has_ended() {
    let password =
        pb::AuthUserChangePasswordRequest { name: "ann".into(), password: "ann".into(), ..Default::default() };
    let jwt = jwt(Duration::from_secs(3_600));
    for (flag, reason) in [("--auth-token=simple", "invalid auth token"), (&jwt, "revision of auth store is old")] {
        let (member, channel) = member_with(flag).await;
        let mut early = WatchStream::open(&member, &[]).await;
        let id = early.watch("old").await;
        make_all(&channel, &[enable()], None).await;
        early.assert_ends(id, 1, "user name is empty").await;

        for change in [Call::new("/etcdserverpb.Auth/UserChangePassword", &password), delete_user("ann")] {
            let token = log_ann_in(&channel).await;
            let mut stream = WatchStream::open(&member, &[("token", &token)]).await;
            let id = stream.watch("old").await;
            as_root(&channel, &change).await;
            stream.assert_ends(id, 1, reason).await;
            let refused = WatchStream::open(&member, &[("token", &token)]).await.create("new").await.unwrap();
            assert!(refused.canceled && refused.cancel_reason.contains(reason), "{refused:?}");
        }
    }
}

#[tokio::test]
async fn the_go_client_gets_another_try_if_roles_change_between_its_login_and_its_stream() {
    let (member, channel) = member_with(&jwt(Duration::from_secs(3_600))).await;
    make_all(&channel, &[enable()], None).await;
    let token = log_ann_in(&channel).await;
    as_root(&channel, &add_role("new")).await;
    let mut stream = WatchStream::open(&member, &[("token", &token), ("client-api-version", "3.7")]).await;
    assert_eq!(stream.create("new").await.unwrap_err().code(), Code::Unavailable);
}

#[tokio::test]
async fn a_node_client_is_refused_the_new_watch_and_keeps_its_old_ones() {
    let (member, channel) = member_with(&jwt(Duration::from_secs(3_600))).await;
    make_all(&channel, &[enable()], None).await;
    let endpoint = Endpoint::from_shared(member.client_url()).unwrap().user_agent("grpc-node-js/1.14.7").unwrap();
    let client = Client::over(endpoint.connect_lazy());
    let mut stream = WatchStream::open_with(client, &[("token", &log_ann_in(&channel).await)]).await;
    stream.watch("old").await;
    as_root(&channel, &add_role("new")).await;
    assert!(stream.create("new").await.unwrap().canceled);
    as_root(&channel, &put("old")).await;
    assert_eq!(stream.next().await.unwrap().events.len(), 1);
}
