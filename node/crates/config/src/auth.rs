//! Authentication settings: --auth-token, --auth-token-ttl and --bcrypt-cost.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{anyhow, bail};
use kuorum_base::clock::duration;
use kuorum_base::files::misplaced;

use super::error::{Result, refused};
use super::settings::Settings;
use super::{AuthConfig, TokenConfig};

/// The valid costs of bcrypt, and etcd's default.
const BCRYPT_COSTS: std::ops::RangeInclusive<u64> = 4..=31;
const BCRYPT_COST_DEFAULT: u32 = 10;
/// etcd's token TTL if none is set, or 0.
const TOKEN_TTL_DEFAULT: Duration = Duration::from_mins(5);
/// The JWT options that etcd knows.
const JWT_OPTIONS: [&str; 4] = ["sign-method", "pub-key", "priv-key", "ttl"];

pub(super) fn auth(settings: &mut Settings) -> Result<AuthConfig> {
    let text = settings.text("auth-token").to_owned();
    let tokens = tokens(&text, settings).map_err(|problem| {
        let value = if may_have_key(&text) { String::new() } else { format!(" is {text:?}") };
        refused(format!("--auth-token{value}: {problem}"))
    })?;
    let cost = settings.unsigned("bcrypt-cost");
    let bcrypt_cost = match u32::try_from(cost) {
        Ok(number) if BCRYPT_COSTS.contains(&cost) => number,
        _ => {
            let fields = vec![("default-cost", BCRYPT_COST_DEFAULT.to_string()), ("given-cost", cost.to_string())];
            settings.warn("use default bcrypt cost instead of the invalid given cost", fields);
            BCRYPT_COST_DEFAULT
        }
    };
    // As in etcd, a CA file alone requires client certificates, but does not authenticate users by their common name.
    let names_by_certificate = settings.bool("client-cert-auth");
    Ok(AuthConfig { tokens, bcrypt_cost, names_by_certificate })
}

/// Whether the flag may hold a key in place of its file name. An HMAC key can be any text.
fn may_have_key(text: &str) -> bool {
    text.contains("priv-key") || misplaced::is_content(text)
}

/// Parses a token type followed by comma-separated options. An empty type disables password login, as in etcd.
fn tokens(text: &str, settings: &mut Settings) -> anyhow::Result<TokenConfig> {
    let (kind, options) = text.split_once(',').map_or((text, None), |(kind, options)| (kind, Some(options)));
    let mut named = BTreeMap::new();
    for option in options.into_iter().flat_map(|options| options.split(',')) {
        match option.split_once('=') {
            Some((name, value)) if !value.contains('=') && named.insert(name, value).is_none() => {}
            _ if may_have_key(text) => bail!(
                "auth: invalid auth options: an option is not name=value, or comes twice; for priv-key and pub-key, a \
                 file name is expected, not the key itself"
            ),
            _ => bail!("auth: invalid auth options: {option:?} is not name=value, or comes twice"),
        }
    }
    match kind {
        "" => Ok(TokenConfig::None),
        "simple" => {
            let ttl = Duration::from_secs(settings.unsigned("auth-token-ttl"));
            Ok(TokenConfig::Simple { ttl: if ttl.is_zero() { TOKEN_TTL_DEFAULT } else { ttl } })
        }
        "jwt" => {
            let unknown: Vec<&str> = named.keys().copied().filter(|name| !JWT_OPTIONS.contains(name)).collect();
            if !unknown.is_empty() {
                settings.warn("unknown JWT options", vec![("keys", unknown.join(","))]);
            }
            jwt(&named)
        }
        _ => bail!("auth: invalid auth options"),
    }
}

fn jwt(options: &BTreeMap<&str, &str>) -> anyhow::Result<TokenConfig> {
    let option = |name: &str| options.get(name).copied().filter(|value| !value.is_empty());
    let ttl = match option("ttl") {
        None => TOKEN_TTL_DEFAULT,
        Some(text) => duration::parse(text)
            .ok()
            .and_then(|nanoseconds| u64::try_from(nanoseconds).ok())
            .map(Duration::from_nanos)
            .ok_or_else(|| anyhow!("auth: invalid auth options: ttl is {text:?}, not a time such as 10m"))?,
    };
    let method = option("sign-method")
        .ok_or_else(|| anyhow!("auth: invalid auth options: it needs sign-method=, such as RS256"))?;
    let file = |name| option(name).map(|file| misplaced::concealed(Path::new(file)).to_owned());
    Ok(TokenConfig::Jwt { method: method.to_owned(), public_key: file("pub-key"), private_key: file("priv-key"), ttl })
}
