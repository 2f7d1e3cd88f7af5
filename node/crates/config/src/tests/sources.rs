//! Settings that come twice or from several sources, and those that count only without data.

use super::*;

const A: &str = "http://127.0.0.1:1";
const B: &str = "http://127.0.0.1:2";

/// The alpha gates that are on.
fn alpha_gates(arguments: &[&str], environment: &[(&str, &str)]) -> Vec<&'static str> {
    let gates = served(arguments, environment).0.gates.list();
    gates.filter(|(_, stage, is_on)| *stage == "ALPHA" && *is_on).map(|(name, ..)| name).collect()
}

#[test]
fn repeated_feature_gates_are_merged() {
    let check = |values: &[&str]| {
        let flags: Vec<String> = values.iter().map(|value| format!("--feature-gates={value}")).collect();
        alpha_gates(&flags.iter().map(String::as_str).collect::<Vec<_>>(), &[])
    };
    assert_eq!(
        check(&["InitialCorruptCheck=true", "PriorityRequest=true"]),
        ["InitialCorruptCheck", "PriorityRequest"]
    );
    assert_eq!(check(&["InitialCorruptCheck=true", ""]), ["InitialCorruptCheck"]);
    assert_eq!(check(&["InitialCorruptCheck=true", "AllAlpha=false"]), ["InitialCorruptCheck"]);
    assert!(check(&["InitialCorruptCheck=true", "InitialCorruptCheck=false"]).is_empty());
    assert!(check(&["AllAlpha=false", "AllAlpha=true"]).is_empty());
    assert!(check(&["AllAlpha=true,AllAlpha=false"]).is_empty());
}

#[test]
fn legacy_gates_add_to_those_of_other_sources() {
    let (flag, variable) = ("--experimental-initial-corrupt-check", "ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK");
    let both = ["InitialCorruptCheck", "PriorityRequest"];
    assert_eq!(alpha_gates(&[flag], &[("ETCD_FEATURE_GATES", "PriorityRequest=true")]), both);
    assert_eq!(alpha_gates(&["--feature-gates=PriorityRequest=true"], &[(variable, "true")]), both);
    assert_eq!(alpha_gates(&[flag, "--feature-gates=InitialCorruptCheck=false"], &[]), both[..1]);
    assert!(alpha_gates(&["--feature-gates=InitialCorruptCheck=false"], &[(variable, "true")]).is_empty());
    assert_eq!(refused(&[], &[(variable, "yes")]).0, 1);
}

#[test]
fn the_last_of_a_repeated_key_wins_for_gates_too() {
    let (config, _) =
        served_from_file("Feature-Gates: InitialCorruptCheck=true\nfeature-gates: PriorityRequest=true\n");
    assert!(config.gates.priority_request && !config.gates.initial_corrupt_check);
}

#[test]
fn an_empty_value_keeps_earlier_urls() {
    let check = |values: &[&str]| {
        let flags: Vec<String> = values.iter().map(|value| format!("--listen-peer-urls={value}")).collect();
        let (config, warnings) = served(&flags.iter().map(String::as_str).collect::<Vec<_>>(), &[]);
        (url::join(&config.listen.peer), warnings.len())
    };
    assert_eq!(check(&[A, ""]), (A.to_owned(), 1));
    assert_eq!(check(&[A, "", B]), (B.to_owned(), 0));
    assert_eq!(check(&["", ""]), (DEFAULT_PEER_URL.to_owned(), 0));
    assert_eq!(check(&[&format!("{A},{B}"), A]), (A.to_owned(), 1));
}

#[test]
fn command_lines_that_only_earlier_releases_accept_start_with_a_warning() {
    let check = |arguments: &[&str], environment: &[(&str, &str)]| {
        assert_eq!(served(arguments, environment).1.len(), 1, "{arguments:?}");
    };
    check(&["--feature-gates=LeaseCheckpointPersist=true", "--feature-gates=AllBeta=true"], &[]);
    check(&["--feature-gates=AllBeta=true"], &[("ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK", "yes")]);
    check(&["--experimental-initial-corrupt-check"], &[("ETCD_FEATURE_GATES", "Foo=true")]);
    check(&["--listen-metrics-urls=https://127.0.0.1:1", "--listen-metrics-urls="], &[]);
}

#[test]
fn invalid_bootstrap_settings_are_left_to_a_member_without_data() {
    let registry = |flag| ["--discovery-token=t", "--discovery-endpoints=127.0.0.1:1", flag];
    for (arguments, words) in [
        (&["--initial-cluster=foo"][..], "error setting up initial cluster: \"foo\" is not NAME=PEER_URL; "),
        (&["--initial-cluster=a="], "\"a=\" is not NAME=PEER_URL"),
        (&["--initial-cluster=default=http://localhost:2380,b=http://b"], "the form \"host:port\": http://b; "),
        (&["--discovery-srv-name=x"], "needs --discovery-srv"),
        (&registry("--discovery-cert=gone.pem"), "--discovery-cert and --discovery-key go together"),
        (&registry("--discovery-user=root"), "--discovery-user and --discovery-password go together"),
        (&registry("--discovery-dial-timeout=0s"), "--discovery-dial-timeout must be >0"),
    ] {
        let cluster = config(arguments).cluster;
        assert!(cluster.unfit.as_ref().is_some_and(|unfit| unfit.contains(words)), "{:?}", cluster.unfit);
        assert_eq!(cluster.initial, [("default".to_owned(), cluster.advertise_peer_urls)].into());
    }
    // etcd refuses this also with data.
    assert!(
        refused(&["--initial-cluster=foo", "--discovery-srv=example.test"], &[]).1.starts_with("multiple discovery")
    );
}

#[test]
fn odd_values_that_etcd_accepts_are_accepted() {
    assert_eq!(config(&["--log-level=Debug"]).log.level, kuorum_base::logging::Level::Debug);
    let listed = ["--initial-cluster=default=http://localhost:2380", "--discovery-srv-name=x"];
    assert_eq!(config(&listed).cluster.unfit, None);
    let (config, _) = served_from_file("initial-cluster: default=http://localhost:2380\ndiscovery-srv: example.test\n");
    assert!(config.cluster.discovery.is_some());
    let (config, _) = served_from_file(
        "self-signed-cert-validity: 0\nclient-transport-security: {auto-tls: true, skip-client-san-verification: \
         true}\n",
    );
    assert_eq!(config.tls.clients.self_signed.map(|generated| generated.years), Some(1));
    assert!(config.tls.peers.checks_address);
}

#[test]
fn variables_from_a_file_with_crlf_read_like_clean_ones() {
    let clean =
        [("ETCD_NAME", "n1"), ("ETCD_DATA_DIR", "/missing"), ("ETCD_SNAPSHOT_COUNT", "7"), ("ETCD_WAL_DIR", "")];
    let values = clean.map(|(_, value)| format!("{value}\r"));
    let with_crlf = Vec::from_iter(clean.iter().zip(&values).map(|((name, _), value)| (*name, value.as_str())));
    assert_eq!(served(&[], &with_crlf), served(&[], &clean));
}

#[test]
fn a_directory_with_data_keeps_the_carriage_return_in_its_name() {
    let home = tempfile::tempdir().unwrap();
    let clean = home.path().join("data").display().to_string();
    let odd = format!("{clean}\r");
    let data_dir = |variable: &str| {
        let (config, warnings) = served(&[], &[(variable, &odd)]);
        (config.member.data_dir.display().to_string(), warnings.iter().any(|text| text.contains("carriage return")))
    };
    std::fs::create_dir(&odd).unwrap();
    assert_eq!(data_dir("ETCD_DATA_DIR"), (clean.clone(), false));
    std::fs::create_dir(format!("{odd}/member")).unwrap();
    assert_eq!(data_dir("ETCD_DATA_DIR"), (odd.clone(), true));

    assert_eq!(data_dir("ETCD_NAME"), (format!("{clean}.etcd"), false));
    std::fs::create_dir_all(format!("{odd}.etcd/member")).unwrap();
    assert_eq!(data_dir("ETCD_NAME"), (format!("{odd}.etcd"), true));
}
