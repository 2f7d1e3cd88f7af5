//! A downgrade from beginning to end, as etcd's clients see it.

use kuorum_proto::etcdserverpb::{self as pb, downgrade_request::DowngradeAction};
use kuorum_tests::client::Client;
use kuorum_tests::etcdctl::etcdctl;
use kuorum_tests::member::Member;
use kuorum_tests::subject::Subject;

async fn ask(client: &mut Client, action: DowngradeAction, version: &str) -> String {
    let request = pb::DowngradeRequest { action: action.into(), version: version.to_owned() };
    match client.maintenance.downgrade(request).await {
        Ok(answer) => answer.into_inner().version,
        Err(status) => format!("{:?} {}", status.code(), status.message()),
    }
}

/// Takes a member through a downgrade, and returns its answers in each phase.
async fn downgraded(subject: &Subject) -> Vec<String> {
    let mut member = Member::started(subject, &[]).await;
    let mut client = member.ready().await;
    client.await_storage_version("3.7.0").await;
    let mut said = vec![ask(&mut client, DowngradeAction::Enable, "3.6").await];
    client.await_storage_version("3.6.0").await;
    for version in ["3.6.0", "3.5.0"] {
        said.push(ask(&mut client, DowngradeAction::Validate, version).await);
    }
    let status = etcdctl(&member.endpoint(), &["endpoint", "status", "-w", "json"]);
    let shown = |text: &str| status.stdout.contains(text).to_string();
    said.push(shown(r#""storageVersion":"3.6.0""#));
    said.push(shown(r#""targetVersion":"3.6.0""#));
    said.push(ask(&mut client, DowngradeAction::Cancel, "").await);
    client.await_storage_version("3.7.0").await;
    said.push(etcdctl(&member.endpoint(), &["downgrade", "validate", "3.6"]).stdout);
    said
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_downgrade_lowers_the_version_and_its_end_raises_it_again() {
    let kuorum = downgraded(&Subject::kuorum()).await;
    assert_eq!(kuorum, downgraded(&Subject::etcd()).await);
    assert_eq!(kuorum[3..5], ["true", "true"]);
}
