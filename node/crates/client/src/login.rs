//! Authenticates commands, for clusters in which authentication is on.
//!
//! The credentials come from an environment variable, because every user of the machine can read a process's arguments.

use anyhow::{Result, anyhow};
use kuorum_net::channel::{Channel, TokenInterceptor};

/// `NAME:PASSWORD`, like etcdctl's ETCDCTL_USER.
pub const USER_VARIABLE: &str = "KUORUM_USER";

/// Logs in as the user that the variable names, if it is set.
pub(crate) async fn from_environment(channel: &Channel) -> Result<TokenInterceptor> {
    let Ok(user) = std::env::var(USER_VARIABLE) else { return Ok(TokenInterceptor::default()) };
    let (name, password) =
        user.split_once(':').ok_or_else(|| anyhow!("the variable {USER_VARIABLE} is not NAME:PASSWORD"))?;
    TokenInterceptor::authenticate(channel, name, password).await
}
