//! The gRPC clients of one member, over one connection.

use std::time::Duration;

use kuorum_proto::etcdserverpb::{
    self as pb, PutRequest, StatusRequest, cluster_client::ClusterClient, kv_client::KvClient,
    lease_client::LeaseClient, maintenance_client::MaintenanceClient, watch_client::WatchClient,
};
use tokio_stream::StreamExt as _;
use tonic::transport::{Channel, Endpoint};
use tonic::{Status, Streaming};

use crate::clock::POLL;
use crate::hang::HangDeadline;
use crate::kv;

/// The timeout of a unary call. A healthy member never takes this long.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// A cluster that has taken no write within this time never will.
const TAKEN_WITHIN: Duration = Duration::from_secs(60);
/// Both servers check the target cluster version every four seconds.
const STORAGE_VERSION_WITHIN: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub struct Client {
    pub channel: Channel,
    pub kv: KvClient<Channel>,
    pub lease: LeaseClient<Channel>,
    pub watch: WatchClient<Channel>,
    pub cluster: ClusterClient<Channel>,
    pub maintenance: MaintenanceClient<Channel>,
}

impl Client {
    /// Makes a client. It connects at the first call.
    pub fn new(endpoint: &str) -> Client {
        let channel = Endpoint::from_shared(format!("http://{endpoint}"))
            .expect("host:port makes a URI")
            .connect_timeout(CALL_TIMEOUT)
            .connect_lazy();
        Client::over(channel)
    }

    pub fn over(channel: Channel) -> Client {
        Client {
            kv: KvClient::new(channel.clone())
                .max_decoding_message_size(usize::MAX)
                .max_encoding_message_size(usize::MAX),
            lease: LeaseClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            watch: WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            cluster: ClusterClient::new(channel.clone()),
            maintenance: MaintenanceClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            channel,
        }
    }

    /// Makes one put, and returns its revision.
    pub async fn put(&self, key: &str, value: &str) -> Result<i64, Status> {
        let response = self.kv.clone().put(kv::put(key.to_owned(), value.to_owned())).await?;
        Ok(response.into_inner().header.expect("a response has a header").revision)
    }

    /// Makes a txn without compares, which must succeed. Returns its revision.
    pub async fn commit(&self, requests: impl IntoIterator<Item = pb::request_op::Request>) -> i64 {
        let response = self.kv.clone().txn(kv::txn(requests)).await.expect("the txn succeeds");
        response.into_inner().header.expect("a response has a header").revision
    }

    pub async fn count(&self, range: pb::RangeRequest) -> i64 {
        let response = self.kv.clone().range(pb::RangeRequest { count_only: true, ..range }).await;
        response.expect("a ready member reads").into_inner().count
    }

    /// Opens a stream with one watcher. The client's half of the stream stays open.
    pub async fn open_watch(&self, create: pb::WatchCreateRequest) -> Streaming<pb::WatchResponse> {
        let requests = tokio_stream::once(kv::create_watch(create)).chain(tokio_stream::pending());
        self.watch.clone().watch(requests).await.expect("a watch is opened").into_inner()
    }

    pub async fn status(&self) -> pb::StatusResponse {
        self.maintenance.clone().status(StatusRequest {}).await.expect("a running member has a status").into_inner()
    }

    /// The hash at a revision, or at the newest for 0.
    pub async fn hash_kv(&self, revision: i64) -> pb::HashKvResponse {
        let response = self.maintenance.clone().hash_kv(pb::HashKvRequest { revision }).await;
        response.unwrap_or_else(|status| panic!("no hash at revision {revision}: {status}")).into_inner()
    }

    /// Makes a put while a quorum is up. A busy machine may cause a leader change, so a refused put is retried.
    pub async fn put_for_sure(&self, put: PutRequest) {
        let deadline = HangDeadline::after(TAKEN_WITHIN);
        while let Err(refused) = self.kv.clone().put(put.clone()).await {
            assert!(!deadline.has_passed(), "a majority takes no write: {refused}");
        }
    }

    /// Waits until the member reports this storage version. etcd changes it in the background, also after its start.
    pub async fn await_storage_version(&self, version: &str) {
        let deadline = HangDeadline::after(STORAGE_VERSION_WITHIN);
        loop {
            let reported = self.status().await.storage_version;
            if reported == version {
                return;
            }
            assert!(!deadline.has_passed(), "the storage version stays at {reported}, not {version}");
            tokio::time::sleep(POLL).await;
        }
    }

    pub async fn has_leader(&self) -> bool {
        let mut maintenance = self.maintenance.clone();
        let call = maintenance.status(StatusRequest {});
        match tokio::time::timeout(Duration::from_secs(2), call).await {
            Ok(Ok(answer)) => answer.into_inner().leader != 0,
            // With authentication on, a member refuses anonymous callers, which shows that it serves.
            Ok(Err(status)) => status.message().ends_with("user name is empty"),
            Err(_) => false,
        }
    }
}
