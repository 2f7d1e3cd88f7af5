//! Authenticates commands, for clusters in which authentication is on.
//!
//! The flags are those of etcdctl, and mean the same. Every user of a machine can read a process's arguments, so the
//! manual teaches the prompt and the variable.

use std::fmt;
use std::io::{self, IsTerminal as _};
use std::sync::OnceLock;

use anyhow::{Result, anyhow};
use clap::Args;
use kuorum_base::environment;
use kuorum_net::channel::{Channel, LoginError, TokenInterceptor};

use crate::usage::{UsageError, redact};

/// `NAME:PASSWORD`, like etcdctl's ETCDCTL_USER.
pub const USER_VARIABLE: &str = "KUORUM_USER";

#[derive(Args)]
pub struct LoginFlags {
    /// Log in as this user, if authentication is on. Without a password, the command asks for it (default:
    /// KUORUM_USER, as NAME:PASSWORD).
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    user: Option<String>,
    /// The password of --user. With this flag, the user's name may contain a colon.
    #[arg(long, requires = "user")]
    password: Option<String>,
    /// The answer to the prompt. A command may connect several times.
    #[arg(skip)]
    typed_password: OnceLock<String>,
    /// Whether the command reads a file from standard input, which then holds no password.
    #[arg(skip)]
    pub(crate) is_input_taken: bool,
}

/// The user as whom a command logs in.
#[derive(Clone, Default, PartialEq, Eq)]
pub enum Login {
    /// The user of [`USER_VARIABLE`], if that is set.
    #[default]
    Variable,
    /// No user. `--user=` overrides the variable, so that the client certificate counts.
    Anonymous,
    User {
        name: String,
        password: String,
    },
}

impl fmt::Debug for LoginFlags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LoginFlags").field("user", &self.user.as_deref().map(redact)).finish_non_exhaustive()
    }
}

impl LoginFlags {
    /// Asks for the password if the flags have none.
    pub fn resolve(&self) -> Result<Login, UsageError> {
        let Some(user) = self.user.as_deref() else { return Ok(Login::Variable) };
        if user.is_empty() {
            return Ok(Login::Anonymous);
        }
        let (name, password) = match (&self.password, user.split_once(':')) {
            (Some(password), _) => (user, password.as_str()),
            (None, Some(name_and_password)) => name_and_password,
            (None, None) => (user, self.ask_password()?),
        };
        Ok(Login::User { name: name.to_owned(), password: password.to_owned() })
    }

    fn ask_password(&self) -> Result<&str, UsageError> {
        if let Some(password) = self.typed_password.get() {
            return Ok(password);
        }
        let password = self.read_password().map_err(|error| {
            UsageError(format!(
                "the password of --user can't be read ({error}): pass --user NAME:PASSWORD, or use a terminal, as with \
                 kubectl exec -it"
            ))
        })?;
        Ok(self.typed_password.get_or_init(|| password))
    }

    /// Takes the first line that is piped in. If there is none, prompts on the controlling terminal.
    fn read_password(&self) -> io::Result<String> {
        if !self.is_input_taken
            && !io::stdin().is_terminal()
            && let Some(line) = io::stdin().lines().next()
        {
            return Ok(line?.trim_start_matches('\u{feff}').to_owned());
        }
        rpassword::prompt_password("Password: ").map_err(|error| {
            io::Error::other(format!("standard input has none, and the terminal can't be used: {error}"))
        })
    }
}

impl Login {
    pub(crate) async fn authenticate(&self, channel: &Channel) -> Result<TokenInterceptor> {
        match self {
            Self::Variable => {
                let Some(user) = environment::variable(USER_VARIABLE) else { return Ok(TokenInterceptor::default()) };
                let (name, password) =
                    user.split_once(':').ok_or_else(|| anyhow!("the variable {USER_VARIABLE} is not NAME:PASSWORD"))?;
                let login = TokenInterceptor::authenticate(channel, name, password).await;
                login.map_err(|error| with_password_advice(error, USER_VARIABLE))
            }
            Self::Anonymous => Ok(TokenInterceptor::default()),
            Self::User { name, password } => {
                let login = TokenInterceptor::authenticate(channel, name, password).await;
                login.map_err(|error| with_password_advice(error, "--user"))
            }
        }
    }
}

/// The cluster does not accept a user's name with the password.
#[derive(Debug)]
pub struct WrongPassword(String);

impl fmt::Display for WrongPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for WrongPassword {}

/// Adds the next step to the error of a login with a wrong name or password. `source` is their flag or variable.
fn with_password_advice(error: anyhow::Error, source: &str) -> anyhow::Error {
    if error.downcast_ref::<LoginError>().is_some_and(|error| error.is_wrong_password) {
        return WrongPassword(format!("{error}; check the user name and the password of {source}")).into();
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(user: Option<&str>, password: Option<&str>) -> Login {
        let (user, password) = (user.map(str::to_owned), password.map(str::to_owned));
        let flags =
            LoginFlags { user, password, typed_password: OnceLock::from("typed".to_owned()), is_input_taken: false };
        assert!(!format!("{flags:?}").contains("secret"));
        flags.resolve().unwrap()
    }

    #[test]
    fn the_flags_mean_what_they_mean_to_etcdctl() {
        let user = |name: &str, password: &str| Login::User { name: name.to_owned(), password: password.to_owned() };
        assert!(check(Some("root:secret:2"), None) == user("root", "secret:2"));
        assert!(check(Some("a:b"), Some("secret")) == user("a:b", "secret"));
        assert!(check(Some("root"), None) == user("root", "typed"));
        assert!(check(Some(""), None) == Login::Anonymous);
        assert!(check(None, None) == Login::Variable);
    }
}
