//! The decisions of `--auto-join`, without I/O. The server and the simulation share them.
//!
//! A member without data can't know whether it has voted before. So it joins a running cluster under a new id. It takes a
//! founder's id only after a moment at which no founder had data. Two equal polls in a row prove such a moment, since a process
//! that has stopped waiting never waits again. The member records that *agreement* in its data directory, and loses it with the
//! directory. It goes on waiting until all have agreed, because they need its answers.

#[cfg(test)]
mod tests;

/// The answer of another member of `--initial-cluster` to a poll.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PeerState {
    Unknown,
    /// It has no data. `nonce` identifies its process.
    Waiting {
        nonce: u64,
        has_agreed: bool,
    },
    /// It is a member of a cluster. `awaits_founder` says that it lists the asking founder as unstarted.
    Running {
        awaits_founder: bool,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BootstrapStep {
    Wait,
    /// Record the agreement durably, and then tell it to those who ask.
    Agree,
    Found,
    Join,
}

/// The state of a process without data.
pub struct Bootstrap {
    has_agreed: bool,
    /// The nonces of the last poll, if all were waiting.
    nonces: Option<Vec<u64>>,
}

impl Bootstrap {
    pub fn new(has_agreed: bool) -> Self {
        Self { has_agreed, nonces: None }
    }

    /// Takes a poll of all other founders, which has begun after the end of the last one.
    pub fn step(&mut self, peers: &[PeerState]) -> BootstrapStep {
        let nonce = |peer: &PeerState| if let PeerState::Waiting { nonce, .. } = peer { Some(*nonce) } else { None };
        let before = std::mem::replace(&mut self.nonces, peers.iter().map(nonce).collect());
        let runs = |awaits_founder| peers.contains(&PeerState::Running { awaits_founder });
        let have_agreed = peers.iter().all(|peer| matches!(peer, PeerState::Waiting { has_agreed: true, .. }));
        if runs(false) || (runs(true) && !self.has_agreed) {
            BootstrapStep::Join
        } else if self.has_agreed && (runs(true) || have_agreed) {
            BootstrapStep::Found
        } else if !self.has_agreed && before.is_some() && before == self.nonces {
            self.has_agreed = true;
            BootstrapStep::Agree
        } else {
            BootstrapStep::Wait
        }
    }
}
