//! Authenticates commands, for clusters in which authentication is on.
//!
//! The credentials come from an environment variable, because every user of the machine can read a process's arguments.

use anyhow::anyhow;
use kuorum_net::channel::{Channel, Login};

/// `NAME:PASSWORD`, like etcdctl's ETCDCTL_USER.
const USER_VARIABLE: &str = "KUORUM_USER";

/// Logs in as the user that the variable names, if it is set.
pub(super) async fn of_variable(channel: &Channel) -> anyhow::Result<Login> {
    let Ok(user) = std::env::var(USER_VARIABLE) else { return Ok(Login::default()) };
    let (name, password) =
        user.split_once(':').ok_or_else(|| anyhow!("the variable {USER_VARIABLE} is not NAME:PASSWORD"))?;
    Login::of_user(channel, name, password).await
}
