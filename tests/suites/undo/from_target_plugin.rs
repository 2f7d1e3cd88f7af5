//! `kuorum keys --from` reads the backups behind a plugin.

use kuorum_proto::etcdserverpb::CompactionRequest;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::files;
use kuorum_tests::http_mock::Mock;
use kuorum_tests::plugin_command::{ask, kuorum, run_printed_keys_command, run_with};
use kuorum_tests::subject::Subject;

use crate::backup::s3_client::{CONFIG, bucket};
use crate::plugin::load;

#[tokio::test]
#[ignore = "slow"]
async fn the_printed_command_reads_a_bucket_and_keeps_no_download() {
    let s3 = Mock::start(bucket());
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let member = &cluster.members[0];
    let mut client = cluster.client(0);
    let grant = format!("store={}/backups", s3.url());
    load(&cluster, 0, "builtin:backup-s3".as_ref(), &["--config-json", CONFIG, "--http", &grant]).json();
    ask(member, &["activate", "backup-s3"]).json();
    let endpoint = member.endpoint();
    let work = member.home().join("work");
    kuorum(&["backup", "now", "--endpoints", &endpoint]);
    let wanted = client.put("key", "wanted").await.unwrap().to_string();
    let revision = client.put("key", "later").await.unwrap();
    client.kv.compact(CompactionRequest { revision, physical: true }).await.unwrap();
    kuorum(&["backup", "now", "--endpoints", &endpoint]);

    let mut refused = run_with(&[], &["keys", "get", "key", "--raw", "--revision", &wanted, "--endpoints", &endpoint]);
    refused.err = format!("{} --work-dir '{}'", refused.refusal(), work.display());
    let printed = run_printed_keys_command(&refused);
    assert_eq!((printed.code, printed.out.as_str()), (0, "wanted"), "{printed:?}");
    let kept = files::below(&work);
    assert!(!kept.is_empty() && !kept.iter().any(|file| file.to_str().unwrap().contains("-full@")), "{kept:?}");
}
