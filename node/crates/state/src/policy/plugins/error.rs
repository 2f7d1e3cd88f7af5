//! The reasons to refuse a change of the plugins. They are the same on every member.

use std::fmt;

use kuorum_base::bounds::EXTERNAL_GRANTS_MAX;
use kuorum_base::command;

use super::{
    CHUNK_BYTES, COMPONENT_BYTES_MAX, COMPONENTS_BYTES_MAX, CONFIG_BYTES_MAX, FAILURE_BYTES_MAX, GRANT_BYTES_MAX,
    GRANTS_MAX, NAME_BYTES_MAX, PLUGINS_MAX, SIGNATURE_BYTES, SOURCE_BYTES_MAX,
};

/// Characters shown of a member's failure. The texts of several members must fit into the headers of one response.
const FAILURE_SHOWN_CHARS_MAX: usize = 200;

/// A voter that has not prepared a revision.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnreadyVoter {
    /// The member's name, or its id while it has no name.
    pub(crate) member: String,
    /// Why the member could not prepare the revision. Empty if it has not answered.
    pub(crate) failure: String,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PluginChangeError {
    // The request itself.
    BadName(String),
    BadHash,
    BadSignature(usize),
    ConfigTooLarge,
    SourceTooLarge,
    TooManyGrants,
    GrantTooLarge,
    OutsideTooLarge,
    BadComponentSize(u64),
    BadChunk(u32),
    FailureTooLarge,
    UnknownMode(i32),
    Empty,

    // The plugin state.
    NoPlugin(String),
    NoRevision {
        name: String,
        revision: u64,
    },
    /// Only a rollback puts the previous revision back.
    IsPrevious {
        name: String,
        revision: u64,
    },
    NoPrevious(String),
    NoComponent,
    UploadReplaced,
    TooManyPlugins,
    ComponentsTooLarge,
    NoMember,
    EpochMoved {
        expected: u64,
        epoch: u64,
    },
    NotReady {
        name: String,
        revision: u64,
        unready: Vec<UnreadyVoter>,
    },
    InUse(String),
    /// A state was computed from an older one, or by a revision that is no longer enforced.
    StaleState,
    /// The members have prepared the revision, but this release does not call plugins of its kind.
    Unusable(String),
}

/// Lists the members that have not prepared a revision, and why.
fn members_of(unready: &[UnreadyVoter]) -> String {
    let one = |unready: &UnreadyVoter| match unready.failure.as_str() {
        "" => format!("{} has not answered", unready.member),
        failure => {
            let cut: String = failure.chars().take(FAILURE_SHOWN_CHARS_MAX).collect();
            format!("{}: {cut}", unready.member)
        }
    };
    unready.iter().map(one).collect::<Vec<_>>().join("; ")
}

impl fmt::Display for PluginChangeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::BadName(name) => write!(
                f,
                "{name:?} is not a valid plugin name: a lowercase letter, then lowercase letters, digits and hyphens, \
                 {NAME_BYTES_MAX} at most"
            ),
            Self::BadHash => write!(f, "the SHA-256 of a component has 32 bytes"),
            Self::BadSignature(bytes) => {
                write!(f, "an Ed25519 signature has {SIGNATURE_BYTES} bytes; this one has {bytes}")
            }
            Self::ConfigTooLarge => write!(f, "the configuration is longer than {CONFIG_BYTES_MAX} bytes"),
            Self::SourceTooLarge => write!(f, "the source of the component is longer than {SOURCE_BYTES_MAX} bytes"),
            Self::TooManyGrants => write!(f, "more than {GRANTS_MAX} prefixes are granted"),
            Self::GrantTooLarge => write!(f, "a prefix that is granted is longer than {GRANT_BYTES_MAX} bytes"),
            Self::OutsideTooLarge => write!(
                f,
                "up to {EXTERNAL_GRANTS_MAX} servers and {EXTERNAL_GRANTS_MAX} directories can be granted, each in \
                 texts of up to {GRANT_BYTES_MAX} bytes"
            ),
            Self::BadComponentSize(bytes) => {
                write!(f, "a component has 1 to {COMPONENT_BYTES_MAX} bytes; this one has {bytes}")
            }
            Self::BadChunk(number) => write!(
                f,
                "chunk {number} of a component is out of range or has the wrong size (up to {CHUNK_BYTES} bytes)"
            ),
            Self::FailureTooLarge => write!(f, "a failure message may have up to {FAILURE_BYTES_MAX} bytes"),
            Self::UnknownMode(mode) => write!(f, "mode {mode} is not valid: use off (0), shadow (1) or enforce (2)"),
            Self::Empty => write!(f, "a change of the plugins that this version does not know"),
            Self::NoPlugin(name) => write!(f, "there is no plugin {name}"),
            Self::NoRevision { name, revision: 0 } => write!(f, "plugin {name} has no current or candidate revision"),
            Self::NoRevision { name, revision } => write!(f, "plugin {name} has no revision {revision}"),
            Self::IsPrevious { name, revision } => write!(
                f,
                "revision {revision} of plugin {name} is the one before the current one: roll back to it, or load it \
                 anew"
            ),
            Self::NoPrevious(name) => write!(f, "plugin {name} has no revision to go back to"),
            Self::NoComponent => write!(f, "the component is missing or incomplete: upload it first"),
            Self::UploadReplaced => {
                write!(f, "a newer upload replaced this upload of the component: start again")
            }
            Self::TooManyPlugins => write!(f, "there are {PLUGINS_MAX} plugins already: remove one first"),
            Self::ComponentsTooLarge => write!(
                f,
                "with this component, all components together would exceed {COMPONENTS_BYTES_MAX} bytes: remove a \
                 plugin first"
            ),
            Self::NoMember => write!(f, "the acknowledgement is not from a member"),
            Self::EpochMoved { expected, epoch } => write!(
                f,
                "the policy epoch is {epoch}, not {expected}: somebody changed the policies; check them again"
            ),
            Self::NotReady { name, revision, unready } => {
                let members = members_of(unready);
                write!(f, "revision {revision} of plugin {name} is not ready on every voter ({members})")?;
                match unready.iter().all(|unready| unready.failure.is_empty()) {
                    true => f.write_str("; --allow-missing-members goes on without them"),
                    false => Ok(()),
                }
            }
            Self::StaleState => f.write_str("the plugin or its state changed during the call"),
            Self::Unusable(reason) => f.write_str(reason),
            Self::InUse(name) => {
                let off = command::Command::Plugin { action: command::PluginAction::Off, name };
                write!(f, "plugin {name} is not off; `{off}` ends it")
            }
        }
    }
}
