//! Clients that write, delete, compact, watch and renew leases through whichever member answers.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kuorum_proto::etcdserverpb as pb;
use pb::request_op::Request;
use tokio::time::{sleep, timeout};
use tokio_stream::StreamExt as _;
use tonic::Status;

use crate::client::Client;
use crate::clock::{Deadline, POLL, now};
use crate::{eventually, kv};

/// The writer turns to the next member when one takes longer. This time is part of the measured pause.
const WRITTEN_WITHIN: Duration = Duration::from_millis(250);
/// The other clients turn to the next member after this time.
const ANSWERED_WITHIN: Duration = Duration::from_secs(1);
const BETWEEN_WRITES: Duration = Duration::from_millis(4);
const BETWEEN_RENEWALS: Duration = Duration::from_millis(100);
/// How many writes show that the cluster serves.
const WRITES: usize = 30;
pub const LEASES: [i64; 3] = [101, 102, 103];
const TTL: i64 = 10;

struct Write {
    key: Bytes,
    revision: i64,
    acknowledged: Instant,
}

pub struct Traffic {
    clients: Vec<Client>,
    between_compactions: Option<Duration>,
    writes: RefCell<Vec<Write>>,
    /// The revision of the last event of each key.
    events: RefCell<BTreeMap<Bytes, i64>>,
    /// The watcher has seen every revision up to this one.
    watched: Cell<i64>,
    compactions: Cell<u32>,
    stops: Cell<bool>,
}

impl Traffic {
    /// Grants the leases. The other requests begin with [`Traffic::during`]. Without compactions, nothing is deleted either.
    pub async fn new(clients: Vec<Client>, between_compactions: Option<Duration>) -> Traffic {
        let mut client = clients[0].clone();
        let mut revision = 0;
        for id in LEASES {
            client.lease.lease_grant(pb::LeaseGrantRequest { id, ttl: TTL }).await.expect("a member answers");
            let leased = pb::PutRequest { key: format!("leased/{id}").into(), lease: id, ..Default::default() };
            revision = client
                .kv
                .put(leased)
                .await
                .expect("a member answers")
                .into_inner()
                .header
                .expect("a response has a header")
                .revision;
        }
        Traffic {
            clients,
            between_compactions,
            writes: RefCell::default(),
            events: RefCell::default(),
            watched: Cell::new(revision),
            compactions: Cell::new(0),
            stops: Cell::new(false),
        }
    }

    /// Runs the clients during a scenario. Then checks that every member has every write and every lease.
    pub async fn during(&self, scenario: impl Future<Output = ()>) {
        let checked = async {
            scenario.await;
            self.goes_on().await;
            let count = self.writes.borrow().len();
            let last = self.writes.borrow()[count - 1].revision;
            eventually!(self.watched.get() >= last, "timeout until the watcher sees the last write");
            for write in &self.writes.borrow()[..count] {
                assert_eq!(self.events.borrow().get(&write.key), Some(&write.revision), "event of {:?}", write.key);
            }
            self.stops.set(true);
        };
        tokio::join!(checked, self.write(), self.churn(), self.watch(), self.renew());
        for client in &self.clients {
            self.check(&mut client.clone()).await;
        }
    }

    /// Waits until some more writes are acknowledged.
    pub async fn goes_on(&self) {
        let before = self.writes.borrow().len();
        eventually!(self.writes.borrow().len() >= before + WRITES, "timeout until writes are acknowledged");
    }

    /// Waits for one more compaction.
    pub async fn compacts(&self) {
        let before = self.compactions.get();
        eventually!(self.compactions.get() > before, "timeout until a compaction is acknowledged");
    }

    /// The longest time between two acknowledged writes, of which the second came after `start`.
    pub fn longest_pause_since(&self, start: Instant) -> Duration {
        let writes = self.writes.borrow();
        let pairs = writes.windows(2).filter(|pair| pair[1].acknowledged > start);
        pairs.map(|pair| pair[1].acknowledged - pair[0].acknowledged).max().expect("there were writes")
    }

    async fn check(&self, client: &mut Client) {
        let pairs =
            client.kv.range(kv::range("written/", "written0")).await.expect("a member answers").into_inner().kvs;
        let stored: BTreeMap<Bytes, i64> = pairs.into_iter().map(|pair| (pair.key, pair.mod_revision)).collect();
        for write in self.writes.borrow().iter() {
            assert_eq!(stored.get(&write.key), Some(&write.revision), "acknowledged write of {:?}", write.key);
        }
        for id in LEASES {
            let query = pb::LeaseTimeToLiveRequest { id, keys: true };
            let lease = client.lease.lease_time_to_live(query).await.expect("a member answers").into_inner();
            assert_eq!((lease.granted_ttl, lease.keys), (TTL, vec![format!("leased/{id}").into()]));
        }
    }

    /// Repeats a request until the clients stop. After a failure or a timeout it goes to the next member.
    async fn repeat(
        &self,
        within: Duration,
        pause: Duration,
        mut request: impl AsyncFnMut(&mut Client, i64) -> Result<(), Status>,
    ) {
        let mut member = 0;
        for round in (1..).take_while(|_| !self.stops.get()) {
            if !matches!(timeout(within, request(&mut self.clients[member].clone(), round)).await, Ok(Ok(()))) {
                member = (member + 1) % self.clients.len();
            }
            sleep(pause).await;
        }
    }

    async fn write(&self) {
        self.repeat(WRITTEN_WITHIN, BETWEEN_WRITES, async |client: &mut Client, round: i64| {
            let key = format!("written/{round}");
            let revision = client.put(&key, "x").await?;
            self.writes.borrow_mut().push(Write { key: key.into(), revision, acknowledged: now() });
            Ok(())
        })
        .await;
    }

    /// Makes and deletes keys in all the ways that there are, and compacts what the watcher has seen.
    async fn churn(&self) {
        let Some(between_compactions) = self.between_compactions else { return };
        let mut compaction = Deadline::after(between_compactions);
        self.repeat(ANSWERED_WITHIN, POLL, async |client: &mut Client, round: i64| {
            let key = |offset: i64| Bytes::from(format!("churn/{}", (round + offset) % 10));
            let id = 1_000 + round;
            client.lease.lease_grant(pb::LeaseGrantRequest { id, ttl: 600 }).await?;
            let put =
                |offset, lease| Request::RequestPut(pb::PutRequest { key: key(offset), lease, ..Default::default() });
            let delete = pb::DeleteRangeRequest { key: key(3), ..Default::default() };
            // The default comparison holds if the key does not exist.
            let target_union = Some(pb::compare::TargetUnion::Version(0));
            let txn = pb::TxnRequest {
                compare: vec![pb::Compare { key: key(0), target_union, ..Default::default() }],
                success: operations([put(0, 0), put(1, 0), put(5, id)]),
                failure: operations([put(0, 0), Request::RequestDeleteRange(delete)]),
            };
            client.kv.txn(txn).await?;
            client.lease.lease_revoke(pb::LeaseRevokeRequest { id }).await?;
            if round % 7 == 0 {
                let some = pb::DeleteRangeRequest { key: "churn/2".into(), range_end: "churn/7".into(), prev_kv: true };
                client.kv.delete_range(some).await?;
            }
            if compaction.has_passed() {
                compaction = Deadline::after(between_compactions);
                client.kv.compact(pb::CompactionRequest { revision: self.watched.get(), physical: false }).await?;
                self.compactions.set(self.compactions.get() + 1);
            }
            Ok(())
        })
        .await;
    }

    /// Watches all keys, so that no revision may be missing. It resumes at the next member every second.
    async fn watch(&self) {
        self.repeat(ANSWERED_WITHIN, POLL, async |client: &mut Client, _: i64| {
            let start_revision = self.watched.get() + 1;
            let all = pb::WatchCreateRequest { start_revision, ..kv::watch("\0", "\0") };
            let requests = tokio_stream::once(kv::create_watch(all)).chain(tokio_stream::pending());
            let mut responses = client.watch.watch(requests).await?.into_inner();
            while let Some(response) = responses.message().await? {
                assert!(!response.canceled, "{response:?}");
                let pairs: Vec<_> = response.events.into_iter().filter_map(|event| event.kv).collect();
                for of_revision in pairs.chunk_by(|one, next| one.mod_revision == next.mod_revision) {
                    let revision = of_revision[0].mod_revision;
                    assert_eq!(revision, self.watched.replace(revision) + 1, "the next revision that is watched");
                    self.events.borrow_mut().extend(of_revision.iter().map(|pair| (pair.key.clone(), revision)));
                }
            }
            Err(Status::unavailable("the stream has ended"))
        })
        .await;
    }

    async fn renew(&self) {
        self.repeat(ANSWERED_WITHIN, BETWEEN_RENEWALS, async |client: &mut Client, _: i64| {
            let requests = tokio_stream::iter(LEASES.map(|id| pb::LeaseKeepAliveRequest { id }));
            let mut responses = client.lease.lease_keep_alive(requests).await?.into_inner();
            while let Some(response) = responses.message().await? {
                assert!(response.ttl > 0, "lease {} has expired", response.id);
            }
            Ok(())
        })
        .await;
    }
}

pub fn operations(requests: impl IntoIterator<Item = Request>) -> Vec<pb::RequestOp> {
    requests.into_iter().map(kv::op).collect()
}
