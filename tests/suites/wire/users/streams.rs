//! The streams of etcd's services when their user is deleted.

use kuorum_proto::v3electionpb::LeaderRequest;
use kuorum_tests::client::CALL_TIMEOUT;
use kuorum_tests::hang;
use kuorum_tests::login::{Call, add_user, delete_user, enable, grant_role};
use kuorum_tests::{kv, raw};

use super::{Pair, password};

#[tokio::test]
#[ignore = "needs etcd"]
async fn open_watches_outlast_their_user_as_in_etcd() {
    let mut pair = Pair::started(&["--bcrypt-cost=4"]).await;
    for name in ["root", "former"] {
        pair.done(&add_user(name, &password(name)), "nobody").await;
        pair.done(&grant_role(name, "root"), "nobody").await;
    }
    let put = Call::new("/etcdserverpb.KV/Put", &kv::put("e/1", ""));
    pair.done(&put, "nobody").await;
    pair.done(&enable(), "nobody").await;
    pair.log_in("root").await;
    pair.log_in("former").await;
    let watch = kv::create_watch(kv::watch("e/1", ""));
    let watch = Call::new("/etcdserverpb.Watch/Watch", &watch);
    let observe = Call::new("/v3electionpb.Election/Observe", &LeaderRequest { name: "e".into() });
    let mut streams = Vec::new();
    for (channel, tokens) in pair.channels.iter().zip(&pair.tokens) {
        for call in [&watch, &observe] {
            let messages = tokio_stream::once(call.message.clone());
            let token = Some(("token", tokens["former"].as_str()));
            let opened = hang::timeout(CALL_TIMEOUT, raw::open(channel, call.method, messages, token));
            let mut stream = opened.await.unwrap().unwrap();
            stream.message().await.unwrap().unwrap();
            streams.push(stream);
        }
    }
    // An observer has its watch only some time after its first message. The second one shows that it has.
    for call in [&put, &delete_user("former"), &put] {
        pair.done(call, "root").await;
        for stream in streams.iter_mut().filter(|_| call.method == put.method) {
            let message = hang::timeout(CALL_TIMEOUT, stream.message()).await.unwrap().unwrap().unwrap();
            assert!(message.windows(3).any(|part| part == b"e/1"), "{message:?}");
        }
    }
}
