//! Legacy flags of etcd 3.4 to 3.6 that were renamed in 3.7. Tools such as kubeadm still use them.

use super::error::{Result, refused};
use super::flags::{self, Flag};
use super::settings::{self, FlagValue, Settings};

/// The prefix of the legacy flags. For most of them, the rest is the current name.
pub(super) const EXPERIMENTAL: &str = "experimental-";
/// The legacy flags that are feature gates in 3.7.
pub(super) const GATES: [(&str, &str); 6] = [
    ("experimental-compact-hash-check-enabled", "CompactHashCheck"),
    ("experimental-enable-lease-checkpoint", "LeaseCheckpoint"),
    ("experimental-enable-lease-checkpoint-persist", "LeaseCheckpointPersist"),
    ("experimental-initial-corrupt-check", "InitialCorruptCheck"),
    ("experimental-stop-grpc-service-on-defrag", "StopGRPCServiceOnDefrag"),
    ("experimental-txn-mode-write-with-shared-buffer", "TxnModeWriteWithSharedBuffer"),
];

/// The replacement of a legacy flag.
#[derive(Clone, Copy)]
pub(super) enum Successor {
    Flag(&'static Flag),
    Gate(&'static str),
}

pub(super) fn successor(name: &str) -> Option<Successor> {
    let gate = GATES.iter().find(|(legacy, _)| *legacy == name).map(|(_, gate)| Successor::Gate(gate));
    let current = match name.strip_prefix(EXPERIMENTAL) {
        // etcd spells it one way as a YAML key and the other way as a flag.
        Some("snapshot-catch-up-entries") => Some("snapshot-catchup-entries"),
        current => current,
    };
    gate.or_else(|| flags::find(current?).map(Successor::Flag))
}

/// Sets a gate to the value of its legacy flag. The error says why the value is invalid.
pub(super) fn set_gate(settings: &mut Settings, gate: &str, text: &str) -> Result<(), String> {
    let flag = flags::find("feature-gates").expect("the table has it");
    let FlagValue::Gates(parsed) = settings::parse(flag, &format!("{gate}={text}"))? else { return Ok(()) };
    settings.put(flag, FlagValue::Gates(settings.gates().with(gate, parsed)));
    Ok(())
}

/// Applies the environment variable of a legacy flag, unless its replacement is set. `has_gates` says whether
/// --feature-gates is set. Returns false if the variable names no legacy flag.
pub(super) fn fill(settings: &mut Settings, variable: &str, text: &str, has_gates: bool) -> Result<bool> {
    let name = variable.trim_start_matches("ETCD_").to_lowercase().replace('_', "-");
    let Some(successor) = successor(&name) else { return Ok(false) };
    let filled = match successor {
        Successor::Flag(flag) if text.is_empty() || settings.is_set(flag.name) => Ok(()),
        Successor::Flag(flag) => settings::parse(flag, text).map(|value| settings.put(flag, value)),
        Successor::Gate(_) if text.is_empty() || has_gates => Ok(()),
        Successor::Gate(gate) => set_gate(settings, gate, text),
    };
    filled.map_err(|reason| refused(format!("invalid value {text:?} for {variable}: {reason}")))?;
    Ok(true)
}
