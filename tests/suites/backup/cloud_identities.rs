//! The identities that a URL of backups finds: instance roles, profiles, and those of Azure.
//!
//! Each server is on loopback, and each test has a network namespace without any other interface.

use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use kuorum_tests::http_mock::{Mock, Reply};
use kuorum_tests::instance_metadata::{self, OwnNetwork};
use kuorum_tests::plugin_command::run_with;
use kuorum_tests::s3::{S3, write_private};
use kuorum_tests::{block_on, eventually};

use crate::backup::s3_client::{bucket, keep, signers, tunnel_to};
use crate::backup::target_urls::{Target, in_s3, lose_and_restore};

const LIST: [&str; 3] = ["backup", "list", "URL"];
const TOKEN: &str = "s3cret-of-the-role";
const ROTATION: Duration = Duration::from_secs(3);
/// The server revokes a key after this many rotations, which is after its expiry.
const VALID_KEYS: usize = 6;

fn url_of(s3: &Mock) -> String {
    format!("s3://backups/prod?endpoint={}", s3.url())
}

#[test]
#[ignore = "needs an S3 server"]
fn a_wiped_cluster_returns_with_an_instance_role_whose_keys_rotate() {
    OwnNetwork::run(|network| {
        let s3 = &S3::started();
        s3.add_key("ROLE0", "s3cret0");
        let current = Arc::new(AtomicUsize::new(0));
        let issued = Arc::clone(&current);
        let metadata = Mock::start(move |asked| {
            let number = issued.load(Ordering::Relaxed);
            // This server refuses a session token with the key of a user.
            instance_metadata::answer(asked, &format!("ROLE{number}"), &format!("s3cret{number}"), "")
        });

        std::thread::scope(|scope| {
            let (_running, stop) = sync_channel::<()>(0);
            scope.spawn(move || {
                while stop.recv_timeout(ROTATION) == Err(RecvTimeoutError::Timeout) {
                    let next = current.load(Ordering::Relaxed) + 1;
                    s3.add_key(&format!("ROLE{next}"), &format!("s3cret{next}"));
                    current.store(next, Ordering::Relaxed);
                    if let Some(old) = next.checked_sub(VALID_KEYS) {
                        s3.revoke_key(&format!("ROLE{old}"));
                    }
                }
            });
            let endpoint = metadata.url();
            let target = Target { variables: &network.metadata_at(&endpoint), ..in_s3(s3) };
            block_on(lose_and_restore(&target, "## Enable backups", &[]));
        });
    });
}

#[test]
#[ignore = "needs a network namespace"]
fn a_member_with_data_serves_while_instance_metadata_is_down() {
    OwnNetwork::run(|network| {
        let status = Arc::new(AtomicU16::new(200));
        let (answered, requests) = (Arc::clone(&status), AtomicUsize::new(0));
        let metadata = Mock::start(move |asked| match answered.load(Ordering::Relaxed) {
            200 => {
                instance_metadata::answer(asked, &requests.fetch_add(1, Ordering::Relaxed).to_string(), "s3cret", TOKEN)
            }
            other => Reply::new(other, ""),
        });
        let (s3, endpoint) = (Mock::start(bucket()), metadata.url());
        let target = Target { url: url_of(&s3), variables: &network.metadata_at(&endpoint) };

        block_on(async {
            let mut member = target.member(&["--backup-to", &target.url]).await;
            for refusal in [503, 404] {
                member.kill();
                status.store(refusal, Ordering::Relaxed);
                member.start_ready().await;
                member.client().put("k", "v").await.unwrap();
            }
            assert!(member.log().contains("the instance role has no key"), "{}", member.log_tail());
            let report = || run_with(&[], &["status", "--verbose", "--endpoints", &member.endpoint()]).out;
            eventually!(report().contains("check that the instance has an IAM role"), "{}", report());

            // A new member has nothing to serve, so its operator learns of the mistake at once.
            let empty = tempfile::tempdir().unwrap();
            let data_dir = format!("--data-dir={}", empty.path().display());
            let refused = run_with(target.variables, &["--backup-to", &target.url, &data_dir]);
            assert!(refused.code != 0 && refused.err.contains("status 404"), "{refused:?}");

            let keys_before = signers(&s3).len();
            status.store(200, Ordering::Relaxed);
            let backs_up = || run_with(&[], &["backup", "now", "--full", "--endpoints", &member.endpoint()]).code == 0;
            eventually!(every = ROTATION, backs_up() && signers(&s3).len() >= keys_before + 2, "{}", member.log_tail());
            assert!(!member.log().contains("s3cret"));
            assert!(report().contains("EC2 instance role"), "{}", report());
        });
    });
}

#[test]
#[ignore = "needs a network namespace"]
fn a_metadata_service_that_hangs_is_listed_with_the_other_sources() {
    OwnNetwork::run(|network| {
        let hanging = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", hanging.local_addr().unwrap());
        let refused =
            run_with(&network.metadata_at(&url), &["backup", "list", &format!("s3://backups?endpoint={url}")]);
        for part in ["AWS_ACCESS_KEY_ID", "IRSA", "ECS", "profile", "EC2 instance role", "timeout"] {
            assert!(refused.refusal().contains(part), "{refused:?}");
        }
    });
}

#[test]
#[ignore = "needs a network namespace"]
fn the_instance_role_is_never_used_by_accident_or_through_a_proxy() {
    OwnNetwork::run(|network| {
        let metadata = Mock::start(|asked| instance_metadata::answer(asked, "ROLE", "s3cret", TOKEN));
        let (s3, endpoint) = (Mock::start(bucket()), format!("{}/", metadata.url()));
        let variables = network.metadata_at(&endpoint);
        for other in [("AWS_EC2_METADATA_DISABLED", "True"), ("AWS_PROFILE", "gone"), ("AWS_ACCESS_KEY_ID", "half")] {
            run_with(&[&variables[..], &[other]].concat(), &["backup", "list", &url_of(&s3)]).refusal();
        }
        assert_eq!(keep(&s3.url(), "", &variables).code, 0);
        assert!(metadata.asked().is_empty());

        let proxy = Mock::start(bucket());
        let entry = format!("aws = {{ from = 'instance-role', region = 'r' }}\nproxy = '{}'", proxy.url());
        let kept = keep(&s3.url(), &entry, &variables);
        assert_eq!((kept.code, signers(&proxy)), (0, vec![format!("ROLE r {TOKEN}")]), "{kept:?}");
        assert!(proxy.asked()[0].header("authorization").contains(";x-amz-security-token"), "the token is not signed");
    });
}

#[test]
#[ignore = "needs a network namespace"]
fn a_profile_gives_the_key_the_region_the_endpoint_and_the_ca() {
    OwnNetwork::run(|_| {
        let (proxy, ca_file) = tunnel_to(&["s3.localhost"], bucket());
        let config = tempfile::NamedTempFile::new().unwrap();
        let profile = "[profile ops]\naws_access_key_id = OPS\naws_secret_access_key = s3cret\nregion = eu-west-1\n\
            endpoint_url = https://s3.localhost\n";
        write_private(config.path(), profile);
        let variables = &[
            ("AWS_PROFILE", "ops"),
            ("AWS_CONFIG_FILE", config.path().to_str().unwrap()),
            ("HTTPS_PROXY", &proxy.address),
        ];
        let refused = run_with(variables, &["backup", "list", "s3://backups"]);
        assert!(refused.err.trim_end().lines().last().unwrap().contains("CA by AWS_CA_BUNDLE"), "{refused:?}");

        write_private(config.path(), &format!("{profile}ca_bundle = {}", ca_file.path().display()));
        Target { url: "s3://backups".to_owned(), variables }.run(&LIST);
        let last = proxy.asked().pop().unwrap();
        assert!(["=OPS/", "/eu-west-1/"].iter().all(|part| last.header("authorization").contains(part)), "{last:?}");
    });
}

#[test]
#[ignore = "needs a network namespace"]
fn azure_takes_a_client_secret_and_a_managed_identity_only_if_asked() {
    OwnNetwork::run(|_| {
        let issuer = Mock::start(|asked| {
            if asked.header("metadata") == "true" && asked.target.ends_with("client_id=client") {
                return Reply::new(200, r#"{"access_token": "of-machine", "expires_on": "7000000000"}"#);
            }
            if String::from_utf8_lossy(&asked.body).contains("client_secret=s3cret&") {
                return Reply::new(200, r#"{"access_token": "of-secret", "expires_in": "3599"}"#);
            }
            Reply::new(401, r#"{"error": "invalid_client", "error_description": "s3cret-old has expired"}"#)
        });
        let store = Mock::start(|_| Reply::new(200, "<EnumerationResults><NextMarker/></EnumerationResults>"));
        let list = |setting: (&str, &str)| {
            let variables = [
                ("AZURE_AUTHORITY_HOST", &*issuer.url()),
                ("AZURE_IMDS_ENDPOINT", &format!("{}/token", issuer.url())),
                ("AZURE_CLIENT_ID", "client"),
                ("AZURE_TENANT_ID", "tenant"),
                setting,
            ];
            run_with(&variables, &["backup", "list", &format!("azure://account/backups?endpoint={}", store.url())])
        };

        assert!(list(("AZURE_TOKEN_CREDENTIALS", "")).refusal().contains("=ManagedIdentityCredential"));
        assert!(issuer.asked().is_empty());
        for (setting, token) in [
            (("AZURE_TOKEN_CREDENTIALS", "ManagedIdentityCredential"), "Bearer of-machine"),
            (("AZURE_CLIENT_SECRET", "s3cret"), "Bearer of-secret"),
        ] {
            let listed = list(setting);
            assert_eq!(listed.code, 0, "{listed:?}");
            assert_eq!(store.asked().last().unwrap().header("authorization"), token);
        }
        let refused = list(("AZURE_CLIENT_SECRET", "s3cret-old"));
        assert!(refused.err.contains("* has expired; check") && !refused.err.contains("s3cret"), "{refused:?}");
    });
}
