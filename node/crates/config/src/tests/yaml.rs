//! Config files as people write them. If etcd 3.7.3 starts with a file, the expected values are those that it reads.

use std::time::Duration;

use super::{config, in_file, served_from_file};

const TLS: &str = "  cert-file: c.pem\n  key-file: k.pem\n  trusted-ca-file: ca.pem\n  client-cert-auth: true\n";
const HTTPS: &str = "listen-client-urls: https://127.0.0.1:2379\nadvertise-client-urls: https://127.0.0.1:2379\n";

fn refusal(yaml: &str) -> String {
    in_file(yaml).expect_err(yaml).to_string()
}

#[test]
fn merged_keys_count() {
    let (written_out, _) = served_from_file(&format!("{HTTPS}client-transport-security:\n{TLS}"));
    assert!(written_out.auth.names_by_certificate);
    for yaml in [
        format!("x-tls: &tls\n{TLS}client-transport-security:\n  <<: *tls\n"),
        format!("x-tls: &tls\n{TLS}client-transport-security: *tls\n"),
        format!("a: &a\n{TLS}b: &b {{client-cert-auth: no}}\nclient-transport-security:\n  <<: [*a, *b]\n"),
        format!("a: &a\n{TLS}b: &b {{<<: *a}}\nc: &c {{client-transport-security: {{<<: *b}}}}\n<<: *c\n"),
        format!("a: &a {{client-cert-auth: off}}\nclient-transport-security:\n  <<: *a\n{TLS}"),
        // Contrary to the YAML specification, a merge replaces the keys before it.
        format!("a: &a\n{TLS}client-transport-security:\n  client-cert-auth: false\n  <<: *a\n"),
    ] {
        let (config, _) = served_from_file(&format!("{HTTPS}{yaml}"));
        assert_eq!((config.tls, config.auth), (written_out.tls.clone(), written_out.auth.clone()), "{yaml}");
    }
}

#[test]
fn numbers_are_those_of_yaml_1_1() {
    for (text, expected) in [
        ("123_456_789", 123_456_789),
        ("010", 8),
        ("0x_1F", 31),
        ("0b11", 3),
        ("+7", 7),
        ("1e3", 1_000),
        ("!!int '5'", 5),
    ] {
        assert_eq!(served_from_file(&format!("snapshot-count: {text}")).0.raft.snapshot_entries, expected, "{text}");
    }
    for name in ["no", "007", "1_0", "2026-12-19", "nan"] {
        assert_eq!(served_from_file(&format!("name: {name}")).0.member.name, name);
    }
}

#[test]
fn layouts_that_etcd_accepts_are_accepted() {
    for yaml in [
        "\u{feff}name: n1\r\n",
        "%YAML 1.1\n---\nname: n1\n...\n",
        "name: n1\n---\n",
        "name:\tn1 # one\nlog-outputs: [\n  stderr,\n]\n",
        "{\"name\": \"n1\"}",
        "name: >-\n  n1",
        "name: n1\nname: n1\n",
        "name: n1\nName: other\n",
    ] {
        let (config, warnings) = served_from_file(yaml);
        assert_eq!((config.member.name.as_str(), warnings.len()), ("n1", 0), "{yaml:?}");
    }
}

#[test]
fn a_key_without_effect_is_named_with_its_line() {
    for (yaml, key, line) in [
        ("name: n0\nname: n1\n", "name", "1"),
        ("name: n1\n---\ndata-dir: elsewhere\n", "data-dir", "3"),
        ("name: n1\ngrpc-keepalive-timeout: 20\n", "grpc-keepalive-timeout", "2"),
        ("name: n1\n\nclient-cert-auth: false\n", "client-cert-auth", "3"),
    ] {
        let (config, warnings) = served_from_file(yaml);
        assert_eq!((config.member.name.as_str(), warnings.len()), ("n1", 1), "{yaml:?}");
        assert_eq!((warnings[0].fields[0].1.as_str(), warnings[0].fields[2].1.as_str()), (key, line));
    }
}

#[test]
fn a_security_setting_without_effect_is_refused() {
    let section = format!("client-transport-security:\n{TLS}");
    for (yaml, expected) in [
        (
            format!("{section}  allowed-cns: [a]\n"),
            "line 6: client-transport-security has the unknown key \"allowed-cns\"",
        ),
        ("peer-transport-security:\n  ca-file: ca.pem\n".to_owned(), "line 2: peer-transport-security has the unknown"),
        ("discovery-config: {client: {secure: {ca: x}}}".to_owned(), "line 1: discovery-config.client.secure has"),
        (format!("{section}allowed-cn: [a]\n"), "line 6: allowed-cn has no effect here"),
        ("\u{a0}\u{a0}client-cert-auth: true\n".to_owned(), "client-cert-auth has no effect here"),
        ("ETCD_TRUSTED_CA_FILE: ca.pem\n".to_owned(), "line 1: etcd_trusted_ca_file has no effect here"),
        ("security: {client: {client-cert-auth: true}}".to_owned(), "line 1: \"security\" is not a section"),
        ("plugin_trusted_keys: [a.pem]\n".to_owned(), "write plugin-trusted-keys at the start of a line"),
        ("peer-client-cert-auth: true\n".to_owned(), "line 1: peer-client-cert-auth has no effect here"),
        (format!("client-transport-securty:\n{TLS}"), "line 1: \"client-transport-securty\" is not a section"),
        (format!("peer_transport_security: &tls\n{TLS}"), "line 1: \"peer_transport_security\" is not a section"),
        (format!("{section}client-transport-security:\n  auto-tls: true\n"), "no effect: line 6 replaces it"),
        (
            format!("name: n1\n---\n{section}"),
            "line 3: cert-file of this client-transport-security would have no effect",
        ),
    ] {
        assert!(refusal(&yaml).contains(expected), "{yaml} gave {}", refusal(&yaml));
    }
}

#[test]
fn durations_have_units() {
    let (of_file, _) =
        served_from_file("backup-interval: 10m\nbackup-keep: 7 days\nbackup-full-interval: 3600000000000");
    assert_eq!(of_file.backup, config(&["--backup-keep=1w", "--backup-full-interval=1h"]).backup);
    assert_eq!(of_file.backup.keep, Duration::from_hours(168));
    assert!(
        refusal("backup-keep: 432000")
            .ends_with("line 1: backup-keep is 432000 nanoseconds; give it a unit, as in 432000s")
    );
}

#[test]
fn what_is_not_yaml_is_refused_with_its_line() {
    let chain: String = (1..100).map(|number| format!("k{number}: &a{number} [*a{0}, *a{0}]\n", number - 1)).collect();
    for (yaml, expected) in [
        (
            "socket-options:\n\treuse-port: true\n",
            "line 2: this is not YAML: found character that cannot start any token; indent",
        ),
        ("name: n1\ndata-dir: *dir\n", "line 2: this is not YAML: the alias *dir has no anchor &dir"),
        ("name: n1\ndata-dir: a\u{1b}b\n", "line 2: this is not YAML: control characters"),
        ("name: {{ name }}\n", "line 1: this is not YAML: a key is a section"),
        ("name:\u{a0}n1\ndata-dir: d\n", "the file has no-break spaces"),
        ("<<: text\n", "line 1: this is not YAML: << merges a section"),
        (&"[".repeat(1_000), "values nest more than 64 deep"),
        (&format!("k0: &a0 x\n{chain}"), "line 66: this is not YAML: values nest more than 64 deep"),
    ] {
        assert!(refusal(yaml).contains(expected), "{yaml:?} gave {}", refusal(yaml));
    }
}

#[test]
fn no_typo_makes_the_parser_panic() {
    let yaml = "%TAG !e! tag:e%C3%A9:\n---\na: &a {b: [1, 'x', \"\\u00e9\\n\"]}\nc: !e!t |+2\n   text\n? d\n: *a\n";
    for at in 0..yaml.len() {
        for typo in ["", " ", "\t", "\n", "%", "!", "\\", "\"", "|", "é", "{"] {
            drop(crate::yaml::parse(&format!("{}{typo}{}", &yaml[..at], &yaml[at + 1..])));
            drop(crate::yaml::parse(&format!("{}{typo}", &yaml[..at])));
        }
    }
}
