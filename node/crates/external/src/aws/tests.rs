//! Which source gives the key. Instance metadata is off here: its tests run in a network namespace.

use std::fs;

use tempfile::TempDir;

use super::keys::KeyProvider;
use super::*;
use crate::MetadataOutage;
use crate::messages::HttpError;
use crate::server::tests::serve_each;
use crate::tests::env_of;

const KEY: &str = "aws_access_key_id = OF_FILE\naws_secret_access_key = s3cret\n";
const ROLE: &str = "role_arn = arn:aws:iam::123456789012:role/backups\n";
const OPS: (&str, &str) = ("AWS_PROFILE", "ops");
const VARIABLE_KEY: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")];
const IRSA: [(&str, &str); 2] = [("AWS_WEB_IDENTITY_TOKEN_FILE", "token"), ("AWS_ROLE_ARN", "arn")];
const CONTAINER: (&str, &str) = ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://127.0.0.1:1");
const STS: (&str, &str) = ("AWS_ENDPOINT_URL_STS", "http://127.0.0.1:1");

fn home_with(config: &str, credentials: &str) -> TempDir {
    let home = tempfile::tempdir().unwrap();
    fs::create_dir(home.path().join(".aws")).unwrap();
    fs::write(home.path().join(".aws/config"), config).unwrap();
    fs::write(home.path().join(".aws/credentials"), credentials).unwrap();
    home
}

/// The name and the keys of the source that a URL gets.
fn found(home: &TempDir, set: &[(&str, &str)]) -> Result<(String, Arc<Keys>), ConfigError> {
    let no_metadata = [("AWS_EC2_METADATA_DISABLED", "true"), (sources::METADATA_ENDPOINT, "http://127.0.0.1:1")];
    let set = [set, &no_metadata, &[("HOME", home.path().to_str().unwrap())]].concat();
    let mut entry = Credential::default();
    discover(&mut entry, "us-east-1", MetadataOutage::Tolerated, &env_of(&set))?;
    Ok((entry.source_name.unwrap(), entry.aws.unwrap().discovered.unwrap()))
}

fn signer(table: &str, set: &[(&str, &str)]) -> Result<SigV4Signer, ConfigError> {
    let aws: AwsConfig = toml::from_str(table).unwrap();
    aws.validate()?;
    aws.signer(&Credential::default(), &env_of(set))
}

/// The URL that keys would be fetched from. Nothing is sent.
fn issuer_url(table: &str, set: &[(&str, &str)]) -> Result<String, ConfigError> {
    let keys = signer(&format!("region = 'eu-west-1'\n{table}"), set)?.keys;
    let Keys::Rotating { provider, .. } = &*keys else { panic!("{table}") };
    match &**provider {
        KeyProvider::WebIdentity { role, .. } => Ok(role.sts.url.clone()),
        KeyProvider::Container { agent, .. } => Ok(agent.url.clone()),
        _ => panic!("{table}"),
    }
}

fn id(keys: &Keys) -> String {
    keys.current().unwrap().access_key_id.clone()
}

#[test]
fn a_named_profile_comes_after_a_key_and_before_the_identity_of_a_pod() {
    let home = home_with(&format!("[profile ops]\n{KEY}"), &format!("[default]\n{KEY}"));
    let set = [VARIABLE_KEY[0], VARIABLE_KEY[1], OPS, IRSA[0], IRSA[1], CONTAINER, STS];
    for (first, name) in
        [(0, "environment"), (2, "profile ops"), (3, "web identity"), (5, "container"), (6, "profile default")]
    {
        assert!(found(&home, &set[first..]).unwrap().0.contains(name), "{name}");
    }
}

#[test]
fn a_pod_takes_the_role_of_a_named_profile_and_otherwise_keeps_its_identity() {
    let pod = [OPS, IRSA[0], IRSA[1], CONTAINER, STS];
    for (settings, name) in [
        (&*format!("{ROLE}credential_source = EcsContainer"), "profile ops"),
        (&format!("{ROLE}source_profile = pod\n[profile pod]\n{ROLE}web_identity_token_file = token"), "profile ops"),
        ("region = eu-west-1", "web identity"),
        ("", "web identity"),
    ] {
        let home = home_with(&format!("[profile ops]\n{settings}"), "");
        assert!(found(&home, &pod).unwrap().0.contains(name), "{settings}");
    }
}

#[test]
fn a_named_profile_with_only_settings_leaves_the_identity_to_the_instance() {
    let error = found(&home_with("[profile ops]\nregion = eu-west-1", ""), &[OPS]).err().unwrap().to_string();
    assert!(error.contains("the EC2 instance role (AWS_EC2_METADATA_DISABLED"), "{error}");
}

#[test]
fn an_invalid_file_is_an_error_only_where_it_may_name_the_identity() {
    let home = home_with("broken", "broken");
    assert!(found(&home, &[VARIABLE_KEY[0], VARIABLE_KEY[1], OPS]).is_ok());
    assert!(found(&home, &[CONTAINER]).is_ok());
    assert!(found(&home, &[CONTAINER, OPS]).err().unwrap().to_string().contains(".aws/config"));
}

#[test]
fn the_settings_of_a_profile_apply_to_credentials_from_variables() {
    let home = home_with("[default]\nca_bundle = ca.pem", "");
    for variables in [&VARIABLE_KEY[..], &[CONTAINER]] {
        let set = [variables, &[("HOME", home.path().to_str().unwrap())]].concat();
        let mut entry = Credential::default();
        discover(&mut entry, "us-east-1", MetadataOutage::Tolerated, &env_of(&set)).unwrap();
        assert_eq!(entry.ca_file, Some("ca.pem".into()));
    }
}

#[test]
fn a_profile_is_read_however_it_was_saved_and_its_key_rotates() {
    let home = home_with("", "");
    let file = home.path().join("keys");
    let text = format!("\u{feff}[ops]\n{KEY}s3 =\n aws_access_key_id = NESTED").replace('\n', "\r\n  ");
    fs::write(&file, &text).unwrap();
    let (_, keys) = found(&home, &[OPS, ("AWS_SHARED_CREDENTIALS_FILE", "~/keys")]).unwrap();
    assert_eq!(id(&keys), "OF_FILE");

    let rotated: Vec<u8> = text.replace("OF_FILE", "'NEW'").encode_utf16().flat_map(u16::to_le_bytes).collect();
    fs::write(&file, rotated).unwrap();
    assert_eq!(id(&keys), "NEW");
    fs::write(&file, "[op").unwrap();
    assert_eq!(id(&keys), "NEW");
}

#[test]
fn a_config_file_may_have_the_forms_that_botocore_takes() {
    let with_colons = "aws_access_key_id: OF_FILE\naws_secret_access_key :s3cret=:\n";
    for (name, header, settings) in [
        ("ops", r#"[profile "ops"]"#, KEY),
        ("my ops", "[profile  'my ops' ]", KEY),
        ("my ops", r"[profile my\ ops]", KEY),
        ("default", r#"[profile "default"]"#, KEY),
        ("ops", "[profile ops] for backups", KEY),
        ("ops", "[profile ops]", with_colons),
    ] {
        let home = home_with(&format!("{header}\n{settings}"), "");
        let (_, keys) = found(&home, &[("AWS_PROFILE", name)]).unwrap_or_else(|error| panic!("{header}: {error}"));
        assert_eq!(id(&keys), "OF_FILE", "{header}");
    }
}

#[test]
fn credentials_in_place_of_their_file_are_not_repeated() {
    let content = format!("[ops]\n{KEY}");
    let error = found(&home_with("", ""), &[OPS, ("AWS_SHARED_CREDENTIALS_FILE", &content)]).err().unwrap().to_string();
    assert!(error.contains("a file name is expected") && !error.contains("s3cret"), "{error}");
}

#[test]
fn a_profile_that_can_not_be_used_is_an_error() {
    for (settings, words) in [
        ("aws_secret_access_key = s3cret", "has only one of"),
        ("aws_access_key_id =", "has neither a key nor role_arn"),
        ("s3cret", ".aws/config: invalid AWS shared configuration on line 2"),
        ("credential_process = get s3cret", "has credential_process, which is not supported"),
        ("sso_session = a", "has sso_session, which is not supported"),
        (ROLE, "needs either source_profile"),
        (&format!("{ROLE}mfa_serial = a"), "has mfa_serial"),
        (&format!("{ROLE}source_profile = default"), "is in a cycle"),
        (&format!("{ROLE}source_profile = other"), "the AWS profile \"other\""),
        (&format!("{ROLE}credential_source = Ec2InstanceMetadata"), "turns instance metadata off"),
    ] {
        let home = home_with(&format!("[default]\n{settings}"), "");
        let error = found(&home, &[("AWS_ENDPOINT_URL_STS", "http://127.0.0.1:1")]).err().unwrap().to_string();
        assert!(error.contains(words) && !error.contains("s3cret"), "{error}");
    }
    let error = found(&home_with("", &format!("[default]\n{KEY}")), &[OPS]).err().unwrap().to_string();
    assert!(error.starts_with("the AWS profile \"ops\"") && error.contains("is missing"), "{error}");
}

#[test]
fn without_credentials_the_error_lists_all_sources() {
    let error = found(&home_with("[default]\nregion = eu-west-1", ""), &[]).err().unwrap().to_string();
    for source in ["AWS_ACCESS_KEY_ID", "IRSA", "ECS", ".aws/credentials", "role (AWS_EC2_METADATA_DISABLED"] {
        assert!(error.contains(source), "{error}");
    }
}

#[test]
fn an_entry_assumes_the_role_of_a_profile_in_its_region() {
    let issued = "<AssumeRoleResponse><AssumeRoleResult><Credentials><AccessKeyId>KEYOFTHEASSUMEDROLE</AccessKeyId>\
        <SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken><Expiration>2200-01-01T00:00:00Z</Expiration>\
        </Credentials></AssumeRoleResult></AssumeRoleResponse>";
    let (port, served) = serve_each(&[Some((200, issued))]);
    let config = format!("[profile ops]\n{ROLE}source_profile = base\nexternal_id = abc\nregion = eu-west-1");
    let home = home_with(&config, &format!("[base]\n{KEY}"));
    let set = [("HOME", home.path().to_str().unwrap()), ("AWS_ENDPOINT_URL_STS", &format!("http://127.0.0.1:{port}"))];

    let signer = signer("from = 'profile'\nprofile = 'ops'", &set).unwrap();
    assert_eq!((&*id(&signer.keys), &*signer.region), ("KEYOFTHEASSUMEDROLE", "eu-west-1"));
    let asked = &served.join().unwrap()[0];
    for part in ["ExternalId=abc", "Credential=OF_FILE/", "/eu-west-1/sts/"] {
        assert!(asked.contains(part), "{asked}");
    }
}

#[test]
fn sts_is_that_of_the_region_unless_another_is_named() {
    let table = "from = 'web-identity'";
    let pod = [("AWS_ROLE_ARN", "arn"), ("AWS_WEB_IDENTITY_TOKEN_FILE", "token")];
    assert_eq!(issuer_url(table, &pod).unwrap(), "https://sts.eu-west-1.amazonaws.com");
    let plain = [pod[0], pod[1], ("AWS_ENDPOINT_URL", "https://a"), ("AWS_ENDPOINT_URL_STS", "http://b")];
    assert_eq!(issuer_url(table, &plain[..3]).unwrap(), "https://a");
    assert_eq!(
        issuer_url(table, &plain).unwrap_err().to_string(),
        "STS at b needs https, unless aws.endpoint names it"
    );
    assert_eq!(issuer_url(&format!("{table}\nendpoint = 'http://c/sts/'"), &plain).unwrap(), "http://c/sts/");
    assert!(
        issuer_url(table, &pod[..1]).unwrap_err().to_string().contains("AWS_WEB_IDENTITY_TOKEN_FILE, which is not set")
    );
}

#[test]
fn a_container_endpoint_without_tls_is_on_loopback_or_a_known_agent() {
    let table = "from = 'container'";
    let relative = [("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "/v2/credentials/id")];
    assert_eq!(issuer_url(table, &relative).unwrap(), "http://169.254.170.2/v2/credentials/id");
    let full = |uri| issuer_url(table, &[("AWS_CONTAINER_CREDENTIALS_FULL_URI", uri)]);
    for uri in ["http://169.254.170.23/v1", "http://[fd00:ec2::23]/v1", "http://[::1]:8/?a=b", "https://a/b"] {
        assert_eq!(full(uri).unwrap(), uri);
    }
    assert!(full("http://a/b").unwrap_err().to_string().contains("must have https"));
    assert!(issuer_url(table, &[]).unwrap_err().to_string().starts_with("neither AWS_CONTAINER_"));
}

#[test]
fn a_key_is_cached_and_a_busy_issuer_is_a_transient_failure() {
    let one = r#"{"AccessKeyId":"one","SecretAccessKey":"s","SessionToken":"t","Expiration":"2200-01-01T00:00:00Z"}"#;
    let two = r#"{"AccessKeyId":"two","SecretAccessKey":"s"}"#;
    let (port, _served) = serve_each(&[Some((200, one)), Some((503, "")), Some((200, two))]);
    let table = format!("from = 'container'\nregion = 'r'\nendpoint = 'http://127.0.0.1:{port}'");
    let keys = signer(&table, &[]).unwrap().keys;
    assert_eq!([id(&keys), id(&keys)], ["one", "one"]);

    keys.invalidate();
    assert_eq!(keys.current().unwrap_err().error, HttpError::Connect);
    assert_eq!(id(&keys), "two");
    assert_eq!(keys.current().unwrap().session_token, None);
}
