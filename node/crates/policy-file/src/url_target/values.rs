//! Checks the values in the URL of a built-in target, and respells them as its plugin takes them.
//!
//! The plugin checks them too. But a member compiles it only once it serves, and a rolling restart would go on.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use anyhow::{Context as _, Result, bail, ensure};
use kuorum_config::place::{BackupUrl, Service};
use serde_json::Value;

const AZURE_PREFIX_BYTES_MAX: usize = 512;

/// Returns the parameters of a URL. A value that the plugin takes as it is stays the same, since the configuration
/// identifies the target.
pub(super) fn checked(url: &BackupUrl) -> Result<BTreeMap<String, String>> {
    match &url.service {
        Service::S3 { bucket, .. } => check_bucket(bucket)?,
        Service::Azure { prefix, .. } => ensure!(
            prefix.len() <= AZURE_PREFIX_BYTES_MAX && !prefix.contains("./"),
            "the prefix may have at most {AZURE_PREFIX_BYTES_MAX} characters, and no folder that ends with a dot"
        ),
        Service::WebDav { .. } | Service::Plugin { .. } => return Ok(url.parameters.clone()),
    }

    let mut parameters = BTreeMap::new();
    for (name, value) in &url.parameters {
        let value = respell(name, value).with_context(|| format!("{name} can't be {value:?}"))?;
        parameters.insert(name.clone(), value);
    }
    check_combination(&parameters)?;
    Ok(parameters)
}

/// Refuses an endpoint that is the bucket's own URL. Only on AWS does a host's name prove that: `backups.example.com`
/// may be a server with a bucket `backups`.
pub(super) fn check_s3_endpoint(endpoint: &str, bucket: &str) -> Result<()> {
    let (host, _) = split_endpoint(endpoint);
    if host.contains(".amazonaws.") && host.starts_with(&format!("{bucket}.s3")) {
        bail!("the endpoint's host names the bucket again: remove \"{bucket}.\" from the endpoint");
    }
    check_endpoint_path(endpoint, bucket)
}

/// Refuses an endpoint whose path ends with the name of the bucket or container.
pub(super) fn check_endpoint_path(endpoint: &str, name: &str) -> Result<()> {
    let (_, path) = split_endpoint(endpoint);
    let last = path.trim_end_matches('/').rsplit('/').next();
    ensure!(last != Some(name), "requests would go to /{name}/{name}: remove /{name} from the endpoint");
    Ok(())
}

/// Returns the host and the path.
fn split_endpoint(endpoint: &str) -> (&str, &str) {
    let rest = endpoint.split_once("://").map_or(endpoint, |(_, rest)| rest);
    rest.split_once('/').unwrap_or((rest, ""))
}

fn check_bucket(name: &str) -> Result<()> {
    // Google Cloud Storage allows longer names with dots.
    let length_max = if name.contains('.') { 222 } else { 63 };
    ensure!(
        (3..=length_max).contains(&name.len()) && !name.contains(char::is_uppercase) && !name.starts_with(['.', '-']),
        "the name of a bucket must have 3 to 63 characters, no capitals, and no dot or dash at its start"
    );
    Ok(())
}

fn respell(name: &str, value: &str) -> Result<String> {
    // A string may be written as JSON.
    let text = value.trim_matches('"');
    match name {
        "virtual_host" | "checksums" => one_of(text, &["true", "false"]),
        "lock.mode" => one_of(text, &["governance", "compliance"]),
        "encryption.mode" => one_of(text, &["AES256", "aws:kms", "aws:kms:dsse"]),
        "lock.days" => number(text, 1..=36_500),
        "part_mib" => number(text, 5..=16),
        "block_mib" => number(text, 1..=16),
        "abort_unfinished_hours" => number(text, 0..=u32::MAX),
        "encryption.kms_key_id" => {
            let is_key = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic());
            ensure!(is_key, "write the id, the alias or the ARN of a key");
            Ok(Value::from(text).to_string())
        }
        "region" => {
            let is_region = value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte));
            ensure!(is_region, "write a name such as eu-central-1");
            Ok(value.to_owned())
        }
        _ => Ok(value.to_owned()),
    }
}

fn one_of(text: &str, choices: &[&str]) -> Result<String> {
    match choices.iter().find(|choice| choice.eq_ignore_ascii_case(text)) {
        Some(choice) => Ok((*choice).to_owned()),
        None => bail!("write {}", choices.join(" or ")),
    }
}

fn number(text: &str, range: RangeInclusive<u32>) -> Result<String> {
    match text.trim().parse::<u32>() {
        Ok(number) if range.contains(&number) => Ok(number.to_string()),
        Ok(_) | Err(_) => bail!("write a whole number from {} to {}", range.start(), range.end()),
    }
}

fn check_combination(parameters: &BTreeMap<String, String>) -> Result<()> {
    let get = |name| parameters.get(name).map(String::as_str);
    match (get("lock.mode"), get("lock.days")) {
        (Some(_), None) => bail!("lock.mode needs lock.days: add it, as in lock.days=7"),
        (None, Some(_)) => bail!("lock.days needs lock.mode: add lock.mode=governance or lock.mode=compliance"),
        (Some(_), Some(_)) => {
            ensure!(get("checksums") != Some("false"), "Object Lock needs checksums: remove checksums=false");
        }
        (None, None) => {}
    }
    if get("encryption.kms_key_id").is_some() && get("encryption.mode") == Some("AES256") {
        bail!("encryption.mode=AES256 takes no encryption.kms_key_id: remove one of them");
    }
    Ok(())
}
