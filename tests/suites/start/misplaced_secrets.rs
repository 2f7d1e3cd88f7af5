//! A secret that is given in place of a file name appears in no error and in no log line.

use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::run_with;
use kuorum_tests::subject::Subject;

use crate::backup::automatic::SECRET_KEY;
use crate::start::refused;

const EXPECTED: &str = "a file name is expected";
const PEM: &str = "-----BEGIN PRIVATE KEY-----\nhunter2=\n-----END PRIVATE KEY-----";

fn assert_hidden(printed: &str) {
    assert!(printed.contains(EXPECTED), "{printed}");
    assert!(!printed.contains("hunter2") && !printed.contains(&SECRET_KEY[16..24]), "{printed}");
}

#[test]
fn a_member_does_not_repeat_a_secret() {
    let member = Member::new(&Subject::kuorum(), &[]);
    let config_file = member.home().join("config.yaml");
    let data_dir = member.data_dir().display();
    std::fs::write(&config_file, format!("data-dir: {data_dir}\nplugin-trusted-keys: [{PEM:?}]")).unwrap();
    let backups = format!("--restore-from={}", member.home().display());
    let https = format!("--listen-client-urls=https://{}", member.endpoint());
    for flags in [
        vec![backups, format!("--restore-identity={SECRET_KEY}")],
        vec!["--restore-identity=".to_owned(), SECRET_KEY.to_owned()],
        vec![https, format!("--cert-file={PEM}"), format!("--key-file={PEM}")],
        vec![format!("--auth-token=jwt,sign-method=RS256,priv-key={PEM}")],
        vec!["--auth-token=jwt,sign-method=HS256,priv-key=hunter2".to_owned()],
        vec!["--plugin-credentials=hunter2".to_owned()],
        vec![format!("--config-file={}", config_file.display())],
    ] {
        let mut arguments = member.arguments();
        arguments.extend(flags.iter().map(Into::into));
        assert_hidden(&refused(&member, &arguments).stderr);
    }
}

#[test]
fn a_command_does_not_repeat_a_secret() {
    let endpoints = "--endpoints=127.0.0.1:1";
    for (variables, words) in [
        (&[][..], &["snapshot", "verify", "snapshot.db", "--identity", SECRET_KEY][..]),
        (&[], &["snapshot", "status", "snapshot.db", SECRET_KEY]),
        (&[], &["status", endpoints, "--cert=cert.pem", "--key", PEM]),
        (&[], &["plugin", "test", "builtin:admission-guard", "--config", r#"{"password": "hunter2"}"#]),
        (&[("KUORUM_CERT", PEM), ("KUORUM_KEY", PEM)], &["plugin", "list", endpoints]),
        (&[("ETCD_CONFIG_FILE", "name: a\ndiscovery-password: hunter2")], &[]),
    ] {
        let printed = run_with(variables, words);
        assert_ne!(printed.code, 0, "{words:?}");
        assert_hidden(&(printed.out + &printed.err));
    }
}
