//! The host's side of S3 in real deployments: credential sources, proxies, retries and read-ahead.
//!
//! Each server is a mock on loopback. Hosts behind a proxy have names below `localhost`, and the mock answers for them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use kuorum_tests::block_on;
use kuorum_tests::clock::date_before;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::http_mock::{Asked, Mock, Reply};
use kuorum_tests::plugin_command::{Printed, ask, kuorum, run_with};
use kuorum_tests::plugin_file::golden_path;
use kuorum_tests::s3::write_private;
use kuorum_tests::subject::Subject;
use rustls::pki_types::PrivateKeyDer;

use crate::plugin::{POLL, load, put};

pub(crate) const CONFIG: &str = r#"{"bucket": "backups", "checksums": false}"#;
/// Keys in the environment that no entry asks for.
const AMBIENT_KEYS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "UNASKED"), ("AWS_SECRET_ACCESS_KEY", "s3cret")];

/// Decodes the `%XX` of a URL whose characters are ASCII.
fn unescaped(url: &str) -> String {
    let mut parts = url.split('%');
    let first = parts.next().unwrap().to_owned();
    parts.fold(first, |text, part| {
        format!("{text}{}{}", char::from(u8::from_str_radix(&part[..2], 16).unwrap()), &part[2..])
    })
}

/// A bucket in memory, for objects of one part. It checks no signatures.
pub(crate) fn bucket() -> impl Fn(&Asked) -> Reply + Send + Sync {
    let objects = Mutex::new(BTreeMap::<String, Vec<u8>>::new());
    move |asked| {
        let target = unescaped(&asked.target);
        let (_, rest) = target.split_once("/backups").unwrap();
        let mut objects = objects.lock().unwrap();
        let name = rest[1..].to_owned();
        let reply = match asked.method.as_str() {
            _ if rest.starts_with('?') => {
                let prefix = name.split('&').find_map(|pair| pair.strip_prefix("prefix=")).unwrap();
                let listed = objects.iter().filter(|(name, _)| name.starts_with(prefix));
                let listed = listed
                    .map(|(name, bytes)| format!("<Contents><Key>{name}</Key><Size>{}</Size></Contents>", bytes.len()));
                Reply::new(200, format!("<ListBucketResult>{}</ListBucketResult>", listed.collect::<String>()))
            }
            "GET" if !objects.contains_key(&name) => Reply::new(404, "<Error><Code>NoSuchKey</Code></Error>"),
            "GET" => {
                let (first, last) = asked.header("range")["bytes=".len()..].split_once('-').unwrap();
                let first = first.parse::<usize>().unwrap();
                let bytes = &objects[&name];
                let last = last.parse::<usize>().unwrap().min(bytes.len() - 1);
                match first <= last {
                    true => Reply::new(206, &bytes[first..=last])
                        .with("content-range", format!("bytes {first}-{last}/{}", bytes.len())),
                    false => Reply::new(416, ""),
                }
            }
            method => {
                if method == "PUT" {
                    objects.insert(name, asked.body.clone());
                } else if method == "DELETE" {
                    objects.remove(&name);
                }
                Reply::new(200, "")
            }
        };
        reply.with("date", "Sat, 19 Dec 2026 18:20:00 GMT")
    }
}

/// Runs `kuorum plugin test`, which writes 6 MB, reads them and deletes them. `fields` are those of the credentials.
pub(super) fn keep(server: &str, fields: &str, variables: &[(&str, &str)]) -> Printed {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("credentials.toml");
    let component = golden_path("backup-s3");
    write_private(&file, &format!("[s3]\nserver = \"{server}\"\n{fields}\n"));
    let words = [
        "plugin",
        "test",
        component.to_str().unwrap(),
        "--config-json",
        CONFIG,
        "--credentials=store=s3",
        "--backup-bytes=6000000",
    ];
    let more = ["--http", &format!("store={server}"), "--credentials-file", file.to_str().unwrap()];
    let printed = run_with(variables, &[&words[..], &more].concat());
    assert!(!printed.err.contains("s3cret") && !printed.out.contains("s3cret"), "{printed:?}");
    printed
}

/// The key id, region and session token of the requests to a server, without repetitions.
pub(super) fn signers(server: &Mock) -> Vec<String> {
    let signer = |asked: &Asked| {
        let scope: Vec<&str> = asked.header("authorization").split(['=', '/']).collect();
        format!("{} {} {}", scope[1], scope[3], asked.header("x-amz-security-token"))
    };
    let mut signers: Vec<String> = server.asked().iter().map(signer).collect();
    signers.dedup();
    signers
}

/// The time so many seconds from now, in RFC 3339.
fn in_seconds(seconds: u64) -> String {
    let now: SystemTime = humantime::parse_rfc3339(&date_before(Duration::ZERO)).unwrap();
    humantime::format_rfc3339(now + Duration::from_secs(seconds)).to_string()
}

#[test]
#[ignore = "slow"]
fn a_key_comes_from_the_environment_if_the_entry_asks_for_it() {
    let s3 = Mock::start(bucket());
    let variables = [
        ("AWS_ACCESS_KEY_ID", "KEY"),
        ("AWS_SECRET_ACCESS_KEY", "s3cret\n"),
        ("AWS_SESSION_TOKEN", "s3cret-token"),
        ("AWS_REGION", "eu-north-1"),
    ];
    let entry = r#"aws = { from = "environment" }"#;
    let kept = keep(&s3.url(), entry, &variables);
    assert_eq!((kept.code, signers(&s3)), (0, vec!["KEY eu-north-1 s3cret-token".to_owned()]), "{kept:?}");
    let lacking = keep(&s3.url(), entry, &variables[1..]);
    assert!(lacking.refusal().contains("the environment variable AWS_ACCESS_KEY_ID, which is not set"), "{lacking:?}");
}

#[test]
#[ignore = "slow"]
fn a_member_trades_its_web_identity_for_keys_and_refreshes_them() {
    let issued = AtomicUsize::new(0);
    let sts = Mock::start(move |_| {
        let number = issued.fetch_add(1, Ordering::Relaxed);
        let expires = in_seconds(14);
        let key = format!("<AccessKeyId>KEY{number}</AccessKeyId><SecretAccessKey>s3cret</SecretAccessKey>");
        let more = format!("<SessionToken>s3cret{number}</SessionToken><Expiration>{expires}</Expiration>");
        let action = "AssumeRoleWithWebIdentity";
        let result = format!("<{action}Result><Credentials>{key}{more}</Credentials></{action}Result>");
        Reply::new(200, format!("<{action}Response>{result}</{action}Response>"))
    });
    let s3 = Mock::start(bucket());
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("credentials.toml");
    let token = dir.path().join("token");
    write_private(&file, &format!("[s3]\nserver = \"{}\"\naws.from = \"web-identity\"\n", s3.url()));
    write_private(&token, "first+\n");
    let variables = [
        ("AWS_ROLE_ARN", "arn:role/a"),
        ("AWS_WEB_IDENTITY_TOKEN_FILE", token.to_str().unwrap()),
        ("AWS_ENDPOINT_URL_STS", &sts.url()),
        ("AWS_DEFAULT_REGION", "r"),
    ];
    let variables = variables.iter().chain(&AMBIENT_KEYS).map(|(name, value)| format!("{name}={value}").into());
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, &[&format!("--plugin-credentials={}", file.display())]);
    cluster.members[0].wrapper = std::iter::once("env".into()).chain(variables).collect();
    block_on(async {
        cluster.start().await;
        let known = ["--config-json", CONFIG, "--http", &format!("store={}", s3.url()), "--credentials", "store=s3"];
        load(&cluster, 0, &golden_path("backup-s3"), &known).json();
        ask(&cluster.members[0], &["activate", "backup-s3"]).json();
        let deadline = HangDeadline::after(Duration::from_secs(120));
        let is_rotated = || sts.asked().iter().any(|asked| String::from_utf8_lossy(&asked.body).contains("=second&"));
        while !(is_rotated() && signers(&s3).len() > 1) {
            assert!(!deadline.has_passed(), "{}", cluster.members[0].log_tail());
            put(&cluster, 0, "key", "value").await.unwrap();
            kuorum(&["backup", "now", "--endpoints", &cluster.members[0].endpoint()]);
            write_private(&dir.path().join("new"), "second");
            std::fs::rename(dir.path().join("new"), &token).unwrap();
            tokio::time::sleep(20 * POLL).await;
        }
    });
    assert_eq!(signers(&s3)[..2], ["KEY0 r s3cret0", "KEY1 r s3cret1"]);
    let form = "Action=AssumeRoleWithWebIdentity&RoleArn=arn%3Arole%2Fa&WebIdentityToken=first%2B&Version=2011-06-15";
    assert_eq!(String::from_utf8_lossy(&sts.asked()[0].body), format!("{form}&RoleSessionName=kuorum"));
    assert!(!cluster.members[0].log().contains("s3cret"));
}

#[test]
#[ignore = "slow"]
fn a_container_endpoint_is_asked_once_and_its_refusal_is_named() {
    let agent = Mock::start(|asked| match asked.header("authorization") {
        "s3cret-pod" => {
            let key = r#""AccessKeyId": "POD", "SecretAccessKey": "s3cret", "Token": "s3cret\/1""#;
            Reply::new(200, format!(r#"{{{key}, "Expiration": "{}"}}"#, in_seconds(3_600)))
        }
        other => Reply::new(403, format!(r#"{{"code": "Denied", "message": "{other} is unknown"}}"#)),
    });
    let s3 = Mock::start(bucket());
    let dir = tempfile::tempdir().unwrap();
    let url = format!("{}/v1/credentials", agent.url());
    let token = dir.path().join("token");
    write_private(&token, "s3cret-pod\r\n");
    let variables = [
        AMBIENT_KEYS[0],
        AMBIENT_KEYS[1],
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &url),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN", "s3cret-old"),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", token.to_str().unwrap()),
    ];
    let entry = r#"aws = { from = "container", region = "r" }"#;
    let kept = keep(&s3.url(), entry, &variables);
    assert_eq!((kept.code, signers(&s3)), (0, vec!["POD r s3cret/1".to_owned()]), "{kept:?}");
    assert_eq!(agent.asked().iter().map(|asked| &asked.target).collect::<Vec<_>>(), ["/v1/credentials"]);

    let refused = keep(&s3.url(), entry, &variables[..4]);
    let why = format!(
        "no access key from the container endpoint {}: it answers with status 403: Denied: * is unknown",
        agent.address
    );
    assert!(refused.code == 1 && refused.err.trim_end().ends_with(&why), "{refused:?}");
}

#[test]
#[ignore = "slow"]
fn plain_http_goes_to_the_proxy_with_whole_urls() {
    let proxy = Mock::start(bucket());
    let url = format!("http://ann:s3cret%21@{}", proxy.address);
    let variables = [("http_proxy", &*url), ("NO_PROXY", "other.localhost"), AMBIENT_KEYS[0], AMBIENT_KEYS[1]];
    let kept = keep("http://s3.localhost:9000", "", &variables);
    assert_eq!(kept.code, 0, "{kept:?}");
    for asked in proxy.asked() {
        assert!(asked.target.starts_with("http://s3.localhost:9000/backups"), "{}", asked.target);
        let headers = ["host", "proxy-authorization", "authorization"].map(|name| asked.header(name));
        assert_eq!(headers, ["s3.localhost:9000", "Basic YW5uOnMzY3JldCE=", ""]);
    }
}

/// A proxy that plays the servers with these names, and the file of their CA.
#[expect(deprecated, reason = "the node has no other provider either")]
pub(super) fn tunnel_to(
    names: &[&str],
    answer: impl Fn(&Asked) -> Reply + Send + Sync + 'static,
) -> (Mock, tempfile::NamedTempFile) {
    let made = rcgen::generate_simple_self_signed(Vec::from_iter(names.iter().map(ToString::to_string))).unwrap();
    let key = PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
    let tls = rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let tls = tls.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let proxy = Mock::tunnel(tls.with_single_cert(vec![made.cert.der().clone()], key).unwrap(), answer);
    let ca_file = tempfile::NamedTempFile::new().unwrap();
    write_private(ca_file.path(), &format!("\u{feff}{}", made.cert.pem()));
    (proxy, ca_file)
}

#[test]
#[ignore = "slow"]
fn https_goes_through_a_tunnel_of_the_proxy() {
    let (proxy, ca_file) = tunnel_to(&["s3.localhost"], bucket());
    let fields = format!("bearer = \"s3cret\"\nca_file = {:?}", ca_file.path());
    let kept = keep("https://s3.localhost", &fields, &[("HTTPS_PROXY", &format!("ann:a@{}", proxy.address))]);
    assert_eq!(kept.code, 0, "{kept:?}");
    for asked in proxy.asked() {
        let logins = ["proxy-authorization", "authorization"].map(|name| asked.header(name));
        match asked.method.as_str() {
            "CONNECT" => assert_eq!((&*asked.target, logins), ("s3.localhost:443", ["Basic YW5uOmE=", ""])),
            _ => assert_eq!(logins, ["", "Bearer s3cret"]),
        }
    }
}

#[test]
#[ignore = "slow"]
#[expect(deprecated, reason = "the node has no other provider either")]
fn a_server_is_checked_by_the_same_rules_as_a_member() {
    let keep_at = |host: &str| {
        // As `openssl req -x509` makes it. The rules of browsers refuse a CA as a server.
        let mut parameters = rcgen::CertificateParams::new(["*.localhost".to_owned()]).unwrap();
        parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = parameters.self_signed(&key).unwrap();
        let tls = rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let tls = tls.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let tls =
            tls.with_single_cert(vec![certificate.der().clone()], PrivateKeyDer::Pkcs8(key.serialize_der().into()));
        let proxy = Mock::tunnel(tls.unwrap(), bucket());
        let ca_file = tempfile::NamedTempFile::new().unwrap();
        write_private(ca_file.path(), &certificate.pem());
        let fields = format!("bearer = \"s3cret\"\nca_file = {:?}", ca_file.path());
        keep(&format!("https://{host}"), &fields, &[("HTTPS_PROXY", &proxy.address.to_string())])
    };
    let kept = keep_at("s3.localhost");
    assert_eq!(kept.code, 0, "{kept:?}");
    let refused = keep_at("a.s3.localhost");
    let words = "certificate is valid for *.localhost, not a.s3.localhost";
    assert!(refused.code != 0 && format!("{refused:?}").contains(words), "{refused:?}");
}

#[test]
#[ignore = "slow"]
fn pieces_are_read_ahead_and_a_busy_server_is_asked_again() {
    let start_of = |asked: &Asked| Some(asked.header("range").split(['=', '-']).nth(1)?.parse::<usize>().ok()? >> 20);
    let bucket = bucket();
    let lists = AtomicUsize::new(0);
    let is_fourth_asked = AtomicBool::new(false);
    let s3 = Mock::start(move |asked| {
        // The list of a whole name belongs to an upload, which the schedule of backups would repeat.
        let is_list = asked.target.contains("list-type") && !asked.target.contains("%401%40");
        let is_busy = match start_of(asked) {
            None => is_list && lists.fetch_add(1, Ordering::Relaxed) == 0,
            Some(3) => !is_fourth_asked.swap(true, Ordering::Relaxed),
            Some(2) => {
                let deadline = HangDeadline::after(Duration::from_secs(30));
                while !is_fourth_asked.load(Ordering::Relaxed) && !deadline.has_passed() {
                    std::thread::sleep(POLL);
                }
                assert!(is_fourth_asked.load(Ordering::Relaxed), "the fourth piece waits for the third");
                false
            }
            Some(_) => false,
        };
        if is_busy { Reply::new(503, "<Error><Code>SlowDown</Code></Error>") } else { bucket(asked) }
    });
    let kept = keep(&s3.url(), "", &[]);
    assert_eq!(kept.code, 0, "{kept:?}");
    let asked = s3.asked();
    let first = &asked.iter().find(|asked| start_of(asked).is_some()).unwrap().target;
    let mut pieces: Vec<usize> = asked.iter().filter(|asked| asked.target == *first).filter_map(start_of).collect();
    pieces.sort_unstable();
    // The last request finds the end, within the sixth MiB.
    assert_eq!(pieces, [0, 1, 2, 3, 3, 4, 5, 5]);
}
