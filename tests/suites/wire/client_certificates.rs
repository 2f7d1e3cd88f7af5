//! Client certificate authentication: Kuorum accepts the same clients as etcd.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use kuorum_tests::certificates::{Authority, Holder, Pair, Secured};
use kuorum_tests::etcdctl::{Printed, etcdctl};
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::member::Member;
use kuorum_tests::subject::{Subject, oracle};

/// The timeouts of a put that is to be refused. etcdctl retries the handshake until they pass.
const SHORT_TIMEOUTS: [&str; 2] = ["--command-timeout=500ms", "--dial-timeout=500ms"];
/// A member that has not logged a refusal within this time never will.
const LOGGED_WITHIN: Duration = Duration::from_secs(60);

/// A put with these files.
fn put(member: &Member, flags: &[&str], authorities: Option<&Path>, shown: Option<&Pair>) -> Printed {
    let mut arguments: Vec<String> = flags.iter().map(|flag| (*flag).to_owned()).collect();
    arguments.extend(authorities.map(|file| format!("--cacert={}", file.display())));
    if let Some(Pair { certificate, key }) = shown {
        arguments.push(format!("--cert={}", certificate.display()));
        arguments.push(format!("--key={}", key.display()));
    }
    arguments.extend(["put", "greeting", "hello"].map(str::to_owned));
    etcdctl(&member.client_url(), &arguments.iter().map(String::as_str).collect::<Vec<_>>())
}

/// Repeats a put that must fail until the member logs a refusal with these words. On a busy machine etcdctl may give up before
/// its handshake is refused.
fn is_refused(member: &Member, words: &str, put: impl Fn() -> Printed) {
    let before = member.log().len();
    let deadline = HangDeadline::after(LOGGED_WITHIN);
    let is_refusal = |line: &str| line.contains("rejected connection on client endpoint") && line.contains(words);
    loop {
        let printed = put();
        assert!(!printed.success, "{words}: {printed:?}");
        if member.log()[before..].lines().any(is_refusal) {
            return;
        }
        assert!(!deadline.has_passed(), "no refusal says {words:?}");
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn clients_are_let_in_by_their_certificates_as_by_etcd() {
    let home = tempfile::tempdir().unwrap();
    let [ours, other] = ["ours", "other"].map(|name| Authority::new(home.path(), name));
    let secured = Secured::by(&ours);
    let own = |holder| ours.sign(&format!("{holder:?}"), holder);
    let tries = [
        ("a certificate of the authority", Some(&ours), Some(own(Holder::Client)), true, ""),
        ("no certificate", Some(&ours), None, false, "it presents no certificate, but one is required"),
        (
            "a certificate of another authority",
            Some(&ours),
            Some(other.sign("stranger", Holder::Client)),
            false,
            "no trusted CA has signed its certificate",
        ),
        ("one that has expired", Some(&ours), Some(own(Holder::LateClient)), false, "its certificate has expired"),
        ("one for servers", Some(&ours), Some(own(Holder::Server)), false, "is not valid for clients"),
        (
            "a wrong authority for the member",
            Some(&other),
            Some(own(Holder::Client)),
            false,
            "it refuses our certificate",
        ),
    ];
    for subject in [Subject::kuorum(), Subject::etcd()] {
        let mut member = Member::new(&subject, &[]);
        member.secured = Some(secured.clone());
        member.start_ready().await;
        for (what, authority, shown, is_let_in, logged) in &tries {
            eprintln!("{what}, {}", subject.name);
            let put = |flags| put(&member, flags, authority.map(|authority| authority.file.as_path()), shown.as_ref());
            if *is_let_in {
                let printed = put(&[]);
                assert!(printed.success, "{printed:?}");
            } else {
                is_refused(&member, if subject.is_etcd { "" } else { logged }, || put(&SHORT_TIMEOUTS));
            }
        }
        let log = member.log();
        let late = log.lines().find(|line| subject.is_etcd || line.contains("has expired")).unwrap();
        assert!(subject.is_etcd || (late.contains("CN=LateClient") && late.contains("2020-01-01T00:00:00Z")), "{late}");
    }
}

#[test]
#[ignore = "needs etcd"]
fn keys_may_have_the_curve_p521() {
    let file = |name: &str| crate::wire::own_directory("keys").join(name);
    let pair = Pair { certificate: file("p521.pem"), key: file("p521.key") };
    let secured = Secured { authorities: file("p521-ca.pem"), member: pair.clone(), client: pair.clone() };
    for subject in [Subject::kuorum(), Subject::etcd()] {
        for version in ["TLS1.2", "TLS1.3"] {
            let mut member = Member::new(&subject, &["--tls-max-version", version]);
            member.flags.extend(secured.flags());
            member.flags.push(format!("--listen-client-urls=https://{}", member.endpoint()));
            member.start();
            let deadline = HangDeadline::after(Duration::from_secs(30));
            let url = format!("https://{}", member.endpoint());
            let shown = [
                format!("--cacert={}", secured.authorities.display()),
                format!("--cert={}", pair.certificate.display()),
                format!("--key={}", pair.key.display()),
            ];
            let [authorities, certificate, key] = shown.each_ref().map(String::as_str);
            while !etcdctl(&url, &[authorities, certificate, key, "put", "greeting", "hello"]).success {
                assert!(!deadline.has_passed(), "{} with {version}", subject.name);
            }
        }
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn one_port_serves_clients_with_and_without_tls() {
    let home = tempfile::tempdir().unwrap();
    let secured = Secured::by(&Authority::new(home.path(), "ca"));
    for subject in [Subject::kuorum(), Subject::etcd()] {
        let mut member = Member::new(&subject, &[]);
        let endpoint = member.endpoint();
        member.flags.extend(secured.flags());
        member.flags.push(format!("--listen-client-urls=http://{endpoint},https://{endpoint}"));
        member.start();
        // Without TLS.
        member.ready().await;
        let shown = [
            format!("--cacert={}", secured.authorities.display()),
            format!("--cert={}", secured.client.certificate.display()),
            format!("--key={}", secured.client.key.display()),
        ];
        let [authorities, certificate, key] = shown.each_ref().map(String::as_str);
        let answer =
            etcdctl(&format!("https://{endpoint}"), &[authorities, certificate, key, "put", "greeting", "hello"]);
        assert!(answer.success, "{}: {answer:?}", subject.name);
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn clients_on_the_same_machine_use_a_unix_socket() {
    for subject in [Subject::kuorum(), Subject::etcd()] {
        let mut member = Member::new(&subject, &[]);
        let url = format!("unix://{}/socket", member.home().display());
        member.flags.push(format!("--listen-client-urls={url},{}", member.client_url()));
        for _ in 0..2 {
            member.start_ready().await;
            let answer = etcdctl(&url, &["put", "greeting", "hello"]);
            assert!(answer.success, "{}: {answer:?}", subject.name);
            // Its file stays, and the next start takes it over.
            member.kill();
        }
    }
}

#[test]
#[ignore = "needs etcd"]
fn certificates_that_members_make_are_for_those_who_do_not_ask() {
    for subject in [Subject::kuorum(), Subject::etcd()] {
        let mut member = Member::new(&subject, &["--auto-tls"]);
        let port = member.client_port;
        member.flags.push(format!("--listen-client-urls=https://127.0.0.1:{port}"));
        member.flags.push(format!("--advertise-client-urls=https://127.0.0.1:{port}"));
        member.start();
        let url = format!("https://127.0.0.1:{port}");
        let put = |flag: &str| etcdctl(&url, &[flag, "put", "greeting", "hello"]);
        let answer = put("--insecure-skip-tls-verify");
        assert!(answer.success, "{}: {answer:?}", subject.name);
        let made = member.data_dir().join("fixtures/client/cert.pem");
        assert!(put(&format!("--cacert={}", made.display())).success, "{}", subject.name);
        let refused = etcdctl(&url, &["--command-timeout=2s", "put", "greeting", "hello"]);
        assert!(!refused.success, "{}: {refused:?}", subject.name);
    }
}

#[test]
#[ignore = "needs etcd"]
fn go_negotiates_the_hybrid_key_exchange_and_clients_without_it_connect() {
    for subject in [Subject::kuorum(), Subject::etcd()] {
        let mut member = Member::new(&subject, &["--auto-tls"]);
        let url = format!("https://{}", member.endpoint());
        member.flags.extend([format!("--listen-client-urls={url}"), format!("--advertise-client-urls={url}")]);
        member.start();
        assert!(etcdctl(&url, &["--insecure-skip-tls-verify", "put", "greeting", "hello"]).success);
        let output = Command::new(oracle("handshake")).arg(member.endpoint()).output().unwrap();
        let expected = "default: X25519MLKEM768, retried: false\n\
            hybrid only: X25519MLKEM768, retried: false\n\
            X25519 only: X25519, retried: false\n\
            P-256 only: CurveP256, retried: false\n\
            TLS 1.2: X25519, retried: false\n";
        assert_eq!(String::from_utf8_lossy(&output.stdout), expected, "{}: {output:?}", subject.name);
    }
}
