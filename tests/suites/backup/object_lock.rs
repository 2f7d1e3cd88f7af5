//! Object Lock with the built-in plugin backup-s3, on a real server. The plugin's own tests cover the passing of time.

use std::collections::BTreeSet;
use std::path::Path;

use kuorum_tests::cluster::Cluster;
use kuorum_tests::plugin_command::{ask, kuorum};
use kuorum_tests::plugin_file::golden_path;
use kuorum_tests::s3::S3;
use kuorum_tests::subject::Subject;

use crate::plugin::{load, put};

/// The end of the lock of each backup, oldest first. Empty if it has none.
fn lock_dates(s3: &S3) -> Vec<String> {
    let listing = s3.curl("/backups?list-type=2", &[]);
    let keys = listing.split("<Key>").skip(1).map(|rest| rest.split_once('<').unwrap().0);
    let date = |key: &str| {
        let path = format!("/backups/{}", key.replace('%', "%25").replace('@', "%40"));
        let head = s3.curl(&path, &["--head"]);
        let date = head.lines().find_map(|line| line.strip_prefix("x-amz-object-lock-retain-until-date: "));
        date.unwrap_or_default().to_owned()
    };
    keys.filter(|key| !key.contains("-proof@") && !key.starts_with("kuorum-plugin-test")).map(date).collect()
}

#[tokio::test]
#[ignore = "needs an S3 server"]
async fn a_chain_of_an_older_plugin_gets_one_date_and_keeps_it() {
    let s3 = S3::started();
    s3.make_bucket("backups");
    let flag = format!("--plugin-credentials={}", s3.credentials().display());
    let grant = format!("store={}", s3.url());
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[&flag]).await;
    let endpoint = cluster.members[0].endpoint();
    let activate = |component: &Path, days: u32| {
        let config = format!(r#"{{"bucket": "backups", "lock": {{"mode": "compliance", "days": {days}}}}}"#);
        load(&cluster, 0, component, &["--config-json", &config, "--http", &grant, "--credentials", "store=s3"]).json();
        ask(&cluster.members[0], &["activate", "backup-s3"]).json();
    };
    let back_up = async || {
        put(&cluster, 0, "key", "value").await.unwrap();
        kuorum(&["backup", "now", "--endpoints", &endpoint]);
        lock_dates(&s3)
    };
    activate(&golden_path("backup-s3"), 1);
    back_up().await;
    back_up().await;
    let mut before = back_up().await;

    for days in [1, 5] {
        activate(Path::new("builtin:backup-s3"), days);
        let extended = back_up().await;
        let date = extended.last().unwrap();
        // The second backup is a full one if the member had not begun to collect changes before the first.
        assert!(extended.iter().rev().take(before.len()).all(|known| known == date), "{extended:?}");
        assert!(date > before.last().unwrap() && date.ends_with(":00:00Z"), "{before:?}, then {extended:?}");
        before = back_up().await;
        assert_eq!(BTreeSet::from_iter(&before), BTreeSet::from_iter(&extended));
    }
}
