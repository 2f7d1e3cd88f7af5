//! Builds the token provider that `--auth-token` selects. JWT keys are read at startup, so an unreadable key prevents
//! the start instead of failing every login.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow};
use kuorum_api::service::authorization::TokenProvider;
use kuorum_api::service::jwt::Jwt;
use kuorum_base::files;
use kuorum_config::TokenConfig;
use kuorum_state::auth::token::SimpleTokens;

pub(super) fn from_config(config: &TokenConfig) -> Result<TokenProvider> {
    match config {
        TokenConfig::None => Ok(TokenProvider::None),
        TokenConfig::Simple { ttl } => Ok(TokenProvider::Simple(SimpleTokens::new(super::millis(*ttl)))),
        TokenConfig::Jwt { method, public_key, private_key, ttl } => {
            let (public, private) = (read("pub-key", public_key)?, read("priv-key", private_key)?);
            let jwt = Jwt::new(method, private.as_deref(), public.as_deref(), ttl.as_secs());
            let jwt = jwt.map_err(|problem| anyhow!("--auth-token has sign-method={method}: {problem}"))?;
            Ok(TokenProvider::Signed(Arc::new(jwt)))
        }
    }
}

fn read(option: &str, file: &Option<PathBuf>) -> Result<Option<Vec<u8>>> {
    let Some(file) = file else { return Ok(None) };
    let named = || format!("--auth-token has {option}={}", files::misplaced::secret_file_name(file));
    files::named::read(file).map(Some).with_context(named)
}
