//! The host names of AWS's own endpoints.

use super::is_enabled;
use crate::EnvLookup;
use crate::error::ConfigError;

/// The region of AWS's global endpoint. Other servers that speak S3 expect it unless they are configured otherwise.
pub(super) const DEFAULT_REGION: &str = "us-east-1";
pub(super) const FIPS_VARIABLE: &str = "AWS_USE_FIPS_ENDPOINT";
pub(super) const DUALSTACK_VARIABLE: &str = "AWS_USE_DUALSTACK_ENDPOINT";

#[derive(Clone, Copy)]
pub(super) enum Service {
    S3,
    Sts,
}

/// Returns the URL of a service in a region.
pub(super) fn endpoint(service: Service, region: &str, env: EnvLookup<'_>) -> Result<String, ConfigError> {
    if !is_aws_region(region) {
        return Err(ConfigError::Invalid(format!(
            "{region:?} is not an AWS region: name one such as eu-west-1, or name an endpoint"
        )));
    }
    let is_fips = is_enabled(FIPS_VARIABLE, env)?;
    let is_dualstack = is_enabled(DUALSTACK_VARIABLE, env)?;
    if is_fips && region.starts_with("cn-") {
        return Err(ConfigError::Invalid(format!("{region} has no FIPS endpoints: unset {FIPS_VARIABLE}")));
    }

    let fips = if is_fips { "-fips" } else { "" };
    let (domain, dualstack_domain) = domains(region);
    Ok(match service {
        Service::S3 if is_dualstack => format!("https://s3{fips}.dualstack.{region}.{domain}"),
        Service::S3 => format!("https://s3{fips}.{region}.{domain}"),
        Service::Sts if is_dualstack => format!("https://sts{fips}.{region}.{dualstack_domain}"),
        // In GovCloud the usual endpoint is the one for FIPS.
        Service::Sts if region.starts_with("us-gov-") => format!("https://sts.{region}.{domain}"),
        Service::Sts => format!("https://sts{fips}.{region}.{domain}"),
    })
}

/// Returns the host of this S3 endpoint in another region. `None` unless both are AWS's own, in one domain.
pub(super) fn s3_host_in(region: &str, host: &str) -> Option<String> {
    let (domain, _) = domains(region);
    let mut labels: Vec<&str> = host.strip_suffix(domain)?.strip_suffix('.')?.split('.').collect();

    let last = labels.pop()?;
    let is_legacy = last == "s3" || last.strip_prefix("s3-").is_some_and(is_aws_region);
    if is_legacy {
        labels.push("s3");
    } else if !is_aws_region(last) {
        return None;
    }

    let is_s3 = matches!(labels[..], [.., "s3" | "s3-fips"] | [.., "s3" | "s3-fips", "dualstack"]);
    (is_s3 && is_aws_region(region)).then(|| format!("{}.{region}.{domain}", labels.join(".")))
}

/// Returns whether a host is one of AWS's own in the region that applies if none is named.
pub(super) fn is_in_default_region(host: &str) -> bool {
    let (domain, dualstack_domain) = domains(DEFAULT_REGION);
    [domain, dualstack_domain].iter().any(|domain| host.ends_with(&format!(".{DEFAULT_REGION}.{domain}")))
}

/// Returns the domain of a region, and that of its dual-stack endpoints other than S3's.
fn domains(region: &str) -> (&'static str, &'static str) {
    match region.split('-').next() {
        Some("cn") => ("amazonaws.com.cn", "api.amazonwebservices.com.cn"),
        Some("eusc") => ("amazonaws.eu", "api.amazonwebservices.eu"),
        _ => ("amazonaws.com", "api.aws"),
    }
}

/// Returns whether a name has the form of `eu-west-1` or `us-gov-east-1`.
fn is_aws_region(name: &str) -> bool {
    let Some((area, number)) = name.rsplit_once('-') else { return false };
    let is_word = |word: &str| !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_lowercase());
    let is_number = !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit());
    area.contains('-') && area.split('-').all(is_word) && is_number
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::env_of;

    #[test]
    fn an_endpoint_follows_the_partition_and_the_variables() {
        let (fips, dual) = ((FIPS_VARIABLE, "TRUE"), (DUALSTACK_VARIABLE, "true"));
        for (region, set, s3, sts) in [
            ("eu-west-1", &[][..], "s3.eu-west-1.amazonaws.com", "sts.eu-west-1.amazonaws.com"),
            ("cn-north-1", &[], "s3.cn-north-1.amazonaws.com.cn", "sts.cn-north-1.amazonaws.com.cn"),
            ("eusc-de-east-1", &[], "s3.eusc-de-east-1.amazonaws.eu", "sts.eusc-de-east-1.amazonaws.eu"),
            ("us-east-2", &[fips], "s3-fips.us-east-2.amazonaws.com", "sts-fips.us-east-2.amazonaws.com"),
            ("us-east-2", &[dual], "s3.dualstack.us-east-2.amazonaws.com", "sts.us-east-2.api.aws"),
            ("us-east-2", &[fips, dual], "s3-fips.dualstack.us-east-2.amazonaws.com", "sts-fips.us-east-2.api.aws"),
            ("us-gov-west-1", &[fips], "s3-fips.us-gov-west-1.amazonaws.com", "sts.us-gov-west-1.amazonaws.com"),
        ] {
            assert_eq!(endpoint(Service::S3, region, &env_of(set)).unwrap(), format!("https://{s3}"));
            assert_eq!(endpoint(Service::Sts, region, &env_of(set)).unwrap(), format!("https://{sts}"));
        }
        for (region, set) in [("auto", dual), ("cn-north-1", fips), ("us-east-1", (FIPS_VARIABLE, "yes"))] {
            assert!(endpoint(Service::S3, region, &env_of(&[set])).is_err(), "{region}");
        }
    }

    #[test]
    fn only_a_host_of_s3_moves_and_only_to_a_region() {
        for (host, moved) in [
            ("s3.us-east-1.amazonaws.com", Some("s3.eu-west-1.amazonaws.com")),
            ("s3.amazonaws.com", Some("s3.eu-west-1.amazonaws.com")),
            ("b.s3-us-west-2.amazonaws.com", Some("b.s3.eu-west-1.amazonaws.com")),
            ("b.s3-fips.dualstack.us-east-1.amazonaws.com", Some("b.s3-fips.dualstack.eu-west-1.amazonaws.com")),
            ("bucket.vpce-1.s3.us-east-1.vpce.amazonaws.com", None),
            ("s3.cn-north-1.amazonaws.com.cn", None),
            ("s3.us-east-1.example.com", None),
        ] {
            assert_eq!(s3_host_in("eu-west-1", host).as_deref(), moved);
        }
        for region in ["", "a.example/", "s3-us-west-2", "compute-1"] {
            assert_eq!(s3_host_in(region, "s3.us-east-1.amazonaws.com"), None);
        }
    }
}
