//! Backups to Azure Blob Storage: with a SAS token against Azurite, and with workload identity against mocks.

use std::sync::atomic::{AtomicUsize, Ordering};

use kuorum_tests::azurite::{Azurite, FAR_EXPIRY, sas};
use kuorum_tests::block_on;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::http_mock::{Mock, Reply};
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{ask, backup, kuorum, run_with};
use kuorum_tests::random::{Random, count};
use kuorum_tests::s3::write_private;
use kuorum_tests::subject::Subject;

use crate::plugin::{load, put};

const AZURE: &str = "builtin:backup-azure";
const QUOTA: &str = "--quota-backend-bytes=8589934592";

/// Restores a member from a source, and returns the hash of its keys.
async fn restored_hash(source: &[&str]) -> u32 {
    let mut member = Member::new(&Subject::kuorum(), &[QUOTA]);
    let data_dir = format!("--data-dir={}", member.data_dir().display());
    let peer = member.peer_url();
    let cluster = format!("--initial-cluster={}={peer}", member.name);
    let words =
        ["snapshot", "restore", &data_dir, "--name", &member.name, &cluster, "--initial-advertise-peer-urls", &peer];
    kuorum(&[&words[..], &["--from"], source].concat());
    member.start_ready().await.hash_kv(0).await.hash
}

/// `make azure-test` runs this with 200 MB.
#[test]
#[ignore = "needs Azurite"]
fn a_lost_cluster_comes_back_from_azurite_and_from_a_copy() {
    let megabytes: usize = count("KUORUM_AZURE_MB", 4);
    let server = Azurite::started();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("credentials.toml");
    let token = dir.path().join("sas");
    write_private(&file, &format!("[azure]\nserver = \"{}\"\nazure.sas_file = {token:?}\n", server.url()));
    let [valid, expired, read_only] =
        [sas("rwdl", FAR_EXPIRY), sas("rwdl", "2001-02-03T00:00:00Z"), sas("rl", FAR_EXPIRY)];
    write_private(&token, &format!("?{valid}\n"));
    let grant = format!("--http=store={}", server.container_url());
    let file = file.to_str().unwrap();
    let config = if megabytes < 16 { r#"{"prefix": "a/", "block_mib": 1}"# } else { r#"{"prefix": "a/"}"# };
    let known = ["--config-json", config, &grant, "--credentials=store=azure"];
    let source = [&[AZURE, "--credentials-file", file], &known[..]].concat();
    kuorum(&[&["plugin", "test", "--backup-bytes=2500000"], &source[..]].concat());

    block_on(async {
        let mut cluster =
            Cluster::started(&Subject::kuorum(), 1, &[&format!("--plugin-credentials={file}"), QUOTA]).await;
        let mut random = Random::new(1);
        for key in 0..megabytes {
            put(&cluster, 0, &key.to_string(), random.bytes(1_000_000)).await.unwrap();
        }
        load(&cluster, 0, AZURE.as_ref(), &known).json();
        ask(&cluster.members[0], &["activate", "backup-azure"]).json();
        let now = ["now", "--timeout=10m", "--endpoints", &cluster.members[0].endpoint()];
        let mut printed = String::new();
        for (current, said) in [
            (&valid, "Backed up revision"),
            (&expired, "expired at 2001-02-03T00:00:00Z; put a new one there"),
            (&read_only, "with the permissions rwdl"),
            (&valid, "Backed up revision"),
        ] {
            write_private(&token, current);
            put(&cluster, 0, "last", said).await.unwrap();
            let taken = backup(&now);
            assert!(taken.out.contains(said) || taken.err.contains(said), "{taken:?}");
            printed += &(taken.out + &taken.err);
        }
        let hash = cluster.client(0).hash_kv(0).await.hash;
        cluster.kill();
        printed += &cluster.members[0].log();
        for token in [&valid, &expired, &read_only] {
            assert!(!printed.contains(token.split_once("sig=").unwrap().1));
        }
        assert_eq!(restored_hash(&source).await, hash);
        let copy = tempfile::tempdir().unwrap();
        let copy = copy.path().to_str().unwrap();
        kuorum(&[&["backup", "copy", AZURE, copy], &source[1..]].concat());
        assert_eq!(restored_hash(&[copy]).await, hash);
        eprintln!("{megabytes} MB went to Azurite and on to a directory, and came back from both with the hash {hash}");
    });
}

#[test]
#[ignore = "slow"]
fn a_workload_identity_is_exchanged_once_and_again_when_its_token_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("credentials.toml");
    let token = dir.path().join("token");
    write_private(&token, "s3cret+first\n");
    let issued = AtomicUsize::new(0);
    let rotated = token.clone();
    let authority = Mock::start(move |_| {
        write_private(&rotated, "s3cret-second");
        match issued.fetch_add(1, Ordering::Relaxed) {
            number @ 0..2 => Reply::new(200, format!(r#"{{"access_token": "s3cret{number}", "expires_in": 3599}}"#)),
            _ => Reply::new(400, r#"{"error": "invalid_request", "error_description": "AADSTS70021: s3cret-second"}"#),
        }
    });
    let store = Mock::start(|asked| {
        let marker = if asked.target.contains("marker=") { "" } else { "next" };
        match asked.header("authorization") {
            "Bearer s3cret1" if asked.header("x-ms-date").ends_with(" GMT") => {
                Reply::new(200, format!("<EnumerationResults><NextMarker>{marker}</NextMarker></EnumerationResults>"))
            }
            _ => Reply::new(401, "").with("x-ms-error-code", "InvalidAuthenticationInfo"),
        }
    });
    write_private(&file, &format!("[azure]\nserver = \"{}\"\nazure.from = \"workload-identity\"\n", store.url()));
    let variables = [
        ("AZURE_AUTHORITY_HOST", &*format!("{}/", authority.url())),
        ("AZURE_CLIENT_ID", "client"),
        ("AZURE_TENANT_ID", "tenant"),
        ("AZURE_FEDERATED_TOKEN_FILE", token.to_str().unwrap()),
    ];
    let grant = format!("--http=store={}/backups", store.url());
    let file = file.to_str().unwrap();
    let list = || {
        run_with(
            &variables,
            &["backup", "list", AZURE, &grant, "--credentials=store=azure", "--credentials-file", file],
        )
    };
    let listed = list();
    let asked = authority.asked();
    assert!(asked.len() == 2 && store.asked().iter().any(|asked| asked.target.contains("marker=next")), "{listed:?}");
    let form = "scope=https%3A%2F%2Fstorage.azure.com%2F.default&client_id=client\
        &client_assertion_type=urn%3Aietf%3Aparams%3Aoauth%3Aclient-assertion-type%3Ajwt-bearer&client_assertion=";
    for (asked, assertion) in asked.iter().zip(["s3cret%2Bfirst", "s3cret-second"]) {
        assert_eq!(asked.target, "/tenant/oauth2/v2.0/token");
        assert_eq!(String::from_utf8_lossy(&asked.body), format!("{form}{assertion}&grant_type=client_credentials"));
    }
    let refused = list();
    assert!(refused.code == 1 && refused.err.contains("AADSTS70021: *; check the client id"), "{refused:?}");
    assert!(!format!("{listed:?} {refused:?}").contains("s3cret"), "{listed:?} {refused:?}");
}
