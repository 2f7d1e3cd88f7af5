//! How the members of a new cluster find each other.

use std::collections::BTreeSet;
use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::etcdctl::etcdctl;
use kuorum_tests::member::Member;
use kuorum_tests::name_server::NameServer;
use kuorum_tests::subject::Subject;

use crate::cluster::get;

/// A member that is refused says so within this time.
const REFUSED_WITHIN: Duration = Duration::from_secs(60);

/// The ids that a member gives all members, and the cluster.
async fn ids(member: &Member) -> (u64, BTreeSet<u64>) {
    let answer = member.client().cluster.member_list(pb::MemberListRequest { linearizable: true }).await;
    let answer = answer.expect("a running member lists all").into_inner();
    (answer.header.unwrap_or_default().cluster_id, answer.members.iter().map(|member| member.id).collect())
}

async fn check_agreement(cluster: &mut Cluster) {
    cluster.client(0).put("a", "1").await.unwrap();
    let last = cluster.members.len() - 1;
    assert_eq!(get(&mut cluster.client(last), "a", false).await.unwrap(), "1");
    cluster.aligned().await;
}

#[tokio::test]
async fn members_on_one_machine_meet_over_unix_sockets() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &[]);
    let url = |member: &Member| format!("unix://{}/peer", member.home().display());
    let all: Vec<String> = cluster.members.iter().map(|member| format!("{}={}", member.name, url(member))).collect();
    for member in &mut cluster.members {
        let own = url(member);
        member.flags.push(format!("--initial-cluster={}", all.join(",")));
        member.flags.push(format!("--initial-advertise-peer-urls={own}"));
        member.flags.push(format!("--listen-peer-urls={own}"));
    }
    cluster.start().await;
    check_agreement(&mut cluster).await;
    let leader = cluster.leader().await;
    cluster.members[leader].kill();
    cluster.leader().await;
    cluster.members[leader].start_ready().await;
    cluster.aligned().await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn members_find_each_other_at_another_cluster() {
    let mut registry = Member::started(&Subject::etcd(), &[]).await;
    let flags = [format!("--discovery-endpoints={}", registry.endpoint()), "--discovery-token=t".to_owned()];
    let discovers = |member: &mut Member| {
        member.flags.extend(flags.clone());
        member.flags.push("--initial-cluster=".to_owned());
    };
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &[]);
    cluster.members.iter_mut().for_each(discovers);
    // Nobody has said how many there will be.
    cluster.members[0].start();
    assert!(cluster.members[0].exited_within(REFUSED_WITHIN).is_some());
    let log = cluster.members[0].log();
    assert!(log.contains("put the number of members at /_etcd/registry/t/_config/size"), "{log}");
    let size = etcdctl(&registry.endpoint(), &["put", "/_etcd/registry/t/_config/size", "3"]);
    assert!(size.success, "{size:?}");
    cluster.start().await;
    check_agreement(&mut cluster).await;
    assert_eq!(ids(&cluster.members[0]).await.1.len(), 3);
    let mut late = Member::new(&Subject::kuorum(), &[]);
    late.name = "late".to_owned();
    discovers(&mut late);
    late.start();
    assert!(late.exited_within(REFUSED_WITHIN).is_some());
    assert!(late.log().contains("cluster is full"), "{}", late.log());
    // The others are known from now on.
    registry.kill();
    cluster.members[0].restart().await;
    cluster.aligned().await;
}

#[tokio::test]
#[ignore = "needs etcd and the right to mount"]
async fn members_are_named_by_srv_records() {
    let names = NameServer::start();
    let mut found = Vec::new();
    let ports: Vec<u16> = Cluster::new(&Subject::kuorum(), 2, &[]).members.iter().map(|m| m.peer_port).collect();
    names.set_members(&ports);
    for subject in [Subject::kuorum(), Subject::etcd()] {
        let mut cluster = Cluster::new(&subject, 2, &["--discovery-srv=kuorum.test"]);
        for (member, port) in cluster.members.iter_mut().zip(&ports) {
            member.peer_port = *port;
            let url = NameServer::url_of(*port);
            member.flags.push(format!("--initial-advertise-peer-urls={url}"));
            member.flags.push("--initial-cluster=".to_owned());
            member.wrapper = names.wrapper(member.home());
        }
        cluster.start().await;
        found.push(ids(&cluster.members[0]).await);
        cluster.client(1).put("a", "1").await.unwrap();
    }
    assert_eq!(found[0], found[1], "as by etcd");
    assert_eq!(found[0].1.len(), 2);
}
