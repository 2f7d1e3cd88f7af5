//! Several members of one cluster on loopback.

use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;

use crate::certificates::Secured;
use crate::client::Client;
use crate::clock::POLL;
use crate::hang::HangDeadline;
use crate::member::Member;
use crate::network::Network;
use crate::relay::Relay;
use crate::subject::Subject;

/// A cluster that has no leader within this time counts as hanging. An election takes a second or two.
const LEADER_WITHIN: Duration = Duration::from_secs(60);
/// A member that is behind and applies nothing for this time counts as hanging.
const ALIGNED_WITHIN: Duration = Duration::from_secs(60);
/// How long the Raft log is retained for a silent member, with an election timeout of a second.
pub const FORGOTTEN_AFTER: Duration = Duration::from_secs(10);
/// The election timeout, unless a test names another. A busy machine may stall a process for some seconds. The
/// others then must not elect another leader, since requests fail by that. They still replace a leader at once whose
/// process has ended. The suite `faults` runs with the usual timeout.
const LONG_ELECTION_TIMEOUT: &str = "--election-timeout=3000";

pub struct Cluster {
    pub members: Vec<Member>,
}

impl Cluster {
    /// Makes members that know each other. They are not started yet.
    pub fn new(subject: &Subject, count: usize, flags: &[&str]) -> Cluster {
        Cluster::with_only(subject, count, &[&[LONG_ELECTION_TIMEOUT], flags].concat(), None)
    }

    /// Like [`Cluster::new`], but with mTLS between members and for clients.
    pub fn secured(subject: &Subject, count: usize, secured: &Secured) -> Cluster {
        Cluster::with_only(subject, count, &[LONG_ELECTION_TIMEOUT], Some(secured))
    }

    /// Like [`Cluster::new`], but every flag besides `flags` has its default, the election timeout too.
    pub fn with_only(subject: &Subject, count: usize, flags: &[&str], secured: Option<&Secured>) -> Cluster {
        let mut cluster = Cluster { members: (0..count).map(|_| Member::new(subject, flags)).collect() };
        for member in &mut cluster.members {
            member.secured = secured.cloned();
        }
        cluster.introduce();
        cluster
    }

    /// Like [`Cluster::new`], but the members reach each other over a network that the test controls. They have the usual
    /// election timeout.
    pub fn in_network(subject: &Subject, count: usize, flags: &[&str]) -> (Cluster, Network) {
        let mut cluster = Cluster { members: (0..count).map(|_| Member::new(subject, flags)).collect() };
        let network = Network::between(&mut cluster.members);
        cluster.introduce();
        (cluster, network)
    }

    /// Gives each member the list of all members.
    fn introduce(&mut self) {
        for (number, member) in self.members.iter_mut().enumerate() {
            member.name = format!("n{}", number + 1);
        }
        let address = |member: &Member| format!("{}={}", member.name, member.advertised_peer_url());
        let description: Vec<String> = self.members.iter().map(address).collect();
        for member in &mut self.members {
            member.flags.push(format!("--initial-cluster={}", description.join(",")));
        }
    }

    /// Makes members and starts them. Waits until each answers and knows the leader.
    pub async fn started(subject: &Subject, count: usize, flags: &[&str]) -> Cluster {
        let mut cluster = Cluster::new(subject, count, flags);
        cluster.start().await;
        cluster
    }

    /// Starts every member. Waits until each answers and knows the leader.
    pub async fn start(&mut self) {
        for member in &mut self.members {
            member.start();
        }
        for member in &mut self.members {
            member.ready().await;
        }
    }

    /// Kills every member.
    pub fn kill(&mut self) {
        self.members.iter_mut().for_each(Member::kill);
    }

    /// The members' ids, by number. All members must be running.
    pub async fn ids(&self) -> Vec<u64> {
        let mut ids = Vec::new();
        for number in 0..self.members.len() {
            ids.push(self.id(number).await);
        }
        ids
    }

    pub async fn id(&self, number: usize) -> u64 {
        self.client(number).status().await.header.expect("a response has a header").member_id
    }

    /// Makes a member that will join later, with the `--initial-cluster` that it needs. It is not added and not
    /// started.
    pub fn joining(&mut self, subject: &Subject, flags: &[&str]) -> usize {
        let mut member = Member::new(subject, &[&[LONG_ELECTION_TIMEOUT], flags].concat());
        member.name = format!("n{}", self.members.len() + 1);
        let all = self.members.iter().chain([&member]);
        let description: Vec<String> = all.map(|member| format!("{}={}", member.name, member.peer_url())).collect();
        member.flags.push(format!("--initial-cluster={}", description.join(",")));
        member.flags.push("--initial-cluster-state=existing".to_owned());
        self.members.push(member);
        self.members.len() - 1
    }

    /// Adds a member with `--standby` and `--auto-join`, behind a relay with this round trip. It is not started.
    pub fn standby(&mut self, flags: &[&str], round_trip: Duration) -> Relay {
        let mut member = Member::new(&self.members[0].subject, &[&["--standby", "--auto-join"], flags].concat());
        member.name = "standby".to_owned();
        let relay = Relay::before(&mut member, round_trip);
        let all = self.members.iter().chain([&member]);
        let list = Vec::from_iter(all.map(|member| format!("{}={}", member.name, member.advertised_peer_url())));
        member.flags.push(format!("--initial-cluster={}", list.join(",")));
        self.members.push(member);
        relay
    }

    pub fn client(&self, number: usize) -> Client {
        self.members[number].client()
    }

    /// The number of the leader, by its own account.
    pub async fn leader(&mut self) -> usize {
        let deadline = HangDeadline::after(LEADER_WITHIN);
        loop {
            for number in 0..self.members.len() {
                if self.members[number].is_running() && self.leads(number).await {
                    return number;
                }
            }
            assert!(!deadline.has_passed(), "no leader within {} s", LEADER_WITHIN.as_secs());
            tokio::time::sleep(POLL).await;
        }
    }

    async fn leads(&self, number: usize) -> bool {
        let status = async { self.client(number).maintenance.status(pb::StatusRequest {}).await };
        match tokio::time::timeout(Duration::from_secs(2), status).await {
            Ok(Ok(status)) => {
                let status = status.into_inner();
                status.header.is_some_and(|header| header.member_id == status.leader)
            }
            Ok(Err(_)) | Err(_) => false,
        }
    }

    /// A running member that does not lead.
    pub async fn follower(&mut self) -> usize {
        let leader = self.leader().await;
        let running = (0..self.members.len()).filter(|number| *number != leader);
        let running: Vec<usize> = running.filter(|number| self.members[*number].is_running()).collect();
        *running.first().expect("one more member runs")
    }

    /// Transfers leadership until this member leads. One transfer can fail in a healthy cluster: the target may not
    /// have applied the last change of the members, or may not be connected to all voters yet.
    pub async fn make_leader(&mut self, number: usize) {
        let request = pb::MoveLeaderRequest { target_id: self.id(number).await };
        let deadline = HangDeadline::after(LEADER_WITHIN);
        loop {
            let leader = self.leader().await;
            if leader == number {
                return;
            }
            let outcome = self.client(leader).maintenance.move_leader(request).await;
            assert!(!deadline.has_passed(), "member {number} never leads: {outcome:?}");
            tokio::time::sleep(POLL).await;
        }
    }

    /// Makes the other two of three members stop retaining the Raft log for one that is down. Returns the new leader.
    ///
    /// A leader counts the silence of a member in ticks, and skips some on a busy machine. So this transfers leadership instead
    /// of waiting: a new leader retains nothing for a member that it has not heard from.
    pub async fn forget(&self, down: usize) -> usize {
        let deadline = HangDeadline::after(LEADER_WITHIN);
        let mut from = (down + 1) % 3;
        let mut to = (down + 2) % 3;
        loop {
            let request = pb::MoveLeaderRequest { target_id: self.id(to).await };
            let Err(refused) = self.client(from).maintenance.move_leader(request).await else { return to };
            assert!(!deadline.has_passed(), "leadership does not move: {refused}");
            (from, to) = (to, from);
            tokio::time::sleep(POLL).await;
        }
    }

    /// Waits until all members are at one revision. Works for learners too, which tell no hash, unlike
    /// [`Cluster::aligned`].
    pub async fn aligned_by_status(&mut self) {
        let mut deadline = HangDeadline::after(ALIGNED_WITHIN);
        loop {
            let mut revisions = Vec::new();
            for number in 0..self.members.len() {
                if self.members[number].is_running() {
                    let status = self.client(number).status().await;
                    revisions.push(status.header.map_or(0, |header| header.revision));
                }
            }
            if revisions.iter().all(|revision| *revision == revisions[0]) {
                return;
            }
            deadline.observe(revisions.iter().copied().min().unwrap_or(0));
            assert!(!deadline.has_passed(), "members stay apart: {revisions:?}");
            tokio::time::sleep(POLL).await;
        }
    }

    /// Waits until every running member has applied the same. Returns the revision and the hash.
    ///
    /// # Panics
    /// Panics when members at the same revision have different hashes, or never reach the same revision.
    pub async fn aligned(&mut self) -> (i64, u32) {
        let mut deadline = HangDeadline::after(ALIGNED_WITHIN);
        loop {
            let mut hashes = Vec::new();
            for number in 0..self.members.len() {
                if !self.members[number].is_running() {
                    continue;
                }
                let hash = self.client(number).hash_kv(0).await;
                hashes.push((hash.header.map_or(0, |header| header.revision), hash.hash));
            }
            if hashes.iter().all(|(revision, _)| *revision == hashes[0].0) {
                assert!(hashes.iter().all(|hash| *hash == hashes[0]), "members diverged: {hashes:?}");
                return hashes[0];
            }
            deadline.observe(hashes.iter().map(|(revision, _)| *revision).min().unwrap_or(0));
            assert!(!deadline.has_passed(), "members stay apart: {hashes:?}");
            tokio::time::sleep(POLL).await;
        }
    }
}
