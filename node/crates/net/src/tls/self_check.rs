//! Notices when a reload makes a member's peer files refuse its own peer certificate.
//!
//! Members normally share one CA file, so the others refuse that certificate too. Open connections hide this until the
//! next restart, which then cuts the member off.
//!
//! Only a change counts. A CA file may never have covered the member's own certificate, if it lists just the others.

use kuorum_base::{info, warn};

use super::LoadedTls;
use super::chain::TlsSide;

/// The checks of the certificate for incoming connections, and of the one for outgoing connections.
#[derive(Default)]
pub(super) struct SelfCheck {
    pub(super) as_server: SideCheck,
    pub(super) as_client: SideCheck,
}

#[derive(Default)]
pub(super) struct SideCheck {
    was_ever_accepted: bool,
    /// The reason why the certificate is no longer accepted.
    pub(super) refusal: Option<String>,
}

impl SelfCheck {
    /// Checks the files that are now in use. Logs when a refusal begins, changes or ends.
    pub(super) fn update(&mut self, loaded: &LoadedTls) {
        let before = self.refusal().cloned();
        if let Some(identity) = &loaded.identity {
            self.as_server.update(loaded.trust.refusal_of_own(identity, TlsSide::Server));
        }
        if let Some(identity) = &loaded.client_identity {
            self.as_client.update(loaded.trust.refusal_of_own(identity, TlsSide::Client));
        }

        match self.refusal() {
            refusal if refusal == before.as_ref() => {}
            Some(refusal) => warn!(
                "this member's peer files no longer accept its own peer certificate, so new peer connections are \
                 likely to fail",
                reason = refusal.as_str()
            ),
            None => info!("this member's peer files accept its own peer certificate again"),
        }
    }

    /// Returns the reason why either certificate is no longer accepted.
    fn refusal(&self) -> Option<&String> {
        self.as_server.refusal.as_ref().or(self.as_client.refusal.as_ref())
    }
}

impl SideCheck {
    fn update(&mut self, refusal: Option<String>) {
        self.was_ever_accepted |= refusal.is_none();
        if self.was_ever_accepted {
            self.refusal = refusal;
        }
    }
}
