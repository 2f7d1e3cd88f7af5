//! Re-authorizes streams of Kuorum's own services, which last only while their caller is root.
//!
//! The check runs before each message, so nothing is sent that happened after the rights ended. It also runs
//! periodically on an idle stream. etcd's streams are checked only as etcd checks them: clients rely on watches that
//! outlive their token.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kuorum_state::auth::AuthError;
use kuorum_state::auth::token::TokenUse;
use kuorum_state::refusal::Refusal;

use super::caller::Caller;
use super::{Node, Result, authorization};

/// How often an idle stream is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) struct StreamRights {
    node: Arc<Node>,
    caller: Arc<Caller>,
    /// The user's password hash at the first check of a token. A JWT stays valid when the password changes.
    password: Option<Bytes>,
}

impl StreamRights {
    /// Starts checking a caller who has just passed [`authorization::authorize_method`].
    pub(crate) fn begin(node: Arc<Node>, caller: Arc<Caller>) -> Result<Self> {
        let mut rights = Self { node, caller, password: None };
        rights.check()?;
        Ok(rights)
    }

    /// Refuses a caller who is no longer logged in, or no longer root. It does not keep a simple token alive.
    pub(crate) fn check(&mut self) -> Result<()> {
        let auth = &self.node.users.auth;
        if !auth.is_enabled() {
            return Ok(());
        }
        let state = auth.view();
        let author = authorization::identify(&self.node, &self.caller, &state, TokenUse::Check)?;
        state.check_root(&author)?;
        if self.caller.token.is_some()
            && let Ok(password) = state.password_of(&author.user)
            && *self.password.get_or_insert_with(|| password.clone()) != password
        {
            return Err(AuthError::BadToken.into());
        }
        Ok(())
    }

    /// Resolves when the rights have ended.
    pub(crate) async fn revoked(&mut self) -> Refusal {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if let Err(refusal) = self.check() {
                return refusal;
            }
        }
    }
}
