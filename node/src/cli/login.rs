//! Commands in a user's name, for clusters in which authentication is on.
//!
//! A variable says who it is: the arguments of a process can be read by everybody on the machine.

use anyhow::anyhow;
use kuorum_net::channel::{Channel, Login};

/// `NAME:PASSWORD`, as etcdctl has it in ETCDCTL_USER.
const USER_VARIABLE: &str = "KUORUM_USER";

/// Logs in whoever the variable names.
pub(super) async fn of_variable(channel: &Channel) -> anyhow::Result<Login> {
    let Ok(user) = std::env::var(USER_VARIABLE) else { return Ok(Login::default()) };
    let (name, password) =
        user.split_once(':').ok_or_else(|| anyhow!("the variable {USER_VARIABLE} is not NAME:PASSWORD"))?;
    Login::of_user(channel, name, password).await
}
