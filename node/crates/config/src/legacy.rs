//! Legacy flags of etcd 3.4 to 3.6 that were renamed in 3.7. Tools such as kubeadm still use them.
//! Also the flags that etcd has dropped and refuses.

use super::flags::{self, Flag};
use super::gates::GateChoices;
use super::settings::{self, Settings};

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

/// Flags that etcd has dropped: the release that did, and what to do.
pub(super) const DROPPED: [(&[&str], &str, &str); 8] = [
    (&["ca-file"], "3.4", "use --trusted-ca-file"),
    (&["peer-ca-file"], "3.4", "use --peer-trusted-ca-file"),
    (&["debug", "log-package-levels"], "3.5", "use --log-level"),
    (&["log-output"], "3.5", "use --log-outputs"),
    (&["next-cluster-version-compatible"], "3.5", "leave it out"),
    (&["enable-v2", "experimental-enable-v2v3"], "3.6", "there is no v2 API, so leave it out"),
    (
        &[
            "proxy",
            "proxy-dial-timeout",
            "proxy-failure-wait",
            "proxy-read-timeout",
            "proxy-refresh-interval",
            "proxy-write-timeout",
        ],
        "3.6",
        "there is no v2 proxy, so leave it out",
    ),
    (
        &["discovery", "discovery-proxy"],
        "3.7",
        "there is no v2 discovery; a member with data needs none, and a new one takes --initial-cluster or \
         --discovery-endpoints",
    ),
];

/// Says what became of a flag that etcd once had. `name` has no leading dashes.
pub fn dropped_flag_advice(name: &str) -> Option<String> {
    let (_, release, advice) = DROPPED.iter().find(|(names, ..)| names.contains(&name))?;
    Some(format!("--{name} was removed in etcd {release}: {advice}"))
}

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
pub(super) fn override_gate(settings: &mut Settings, gate: &str, text: &str) -> anyhow::Result<()> {
    settings.gate_overrides.merge(&GateChoices::parse(&format!("{gate}={text}"))?);
    settings.gate_sources += 1;
    Ok(())
}

/// Sets a gate to the value of its legacy variable or key, unless something else names that gate.
pub(super) fn preset_gate(settings: &mut Settings, gate: &str, text: &str) -> anyhow::Result<()> {
    settings.gate_fallbacks.merge(&GateChoices::parse(&format!("{gate}={text}"))?);
    settings.gate_sources += 1;
    Ok(())
}

/// Applies the environment variable of a legacy flag, unless its replacement is set. The error says why the value is
/// invalid.
pub(super) fn fill(settings: &mut Settings, successor: Successor, text: &str) -> anyhow::Result<()> {
    match successor {
        _ if text.is_empty() => Ok(()),
        Successor::Flag(flag) if settings.is_set(flag.name) => Ok(()),
        Successor::Flag(flag) => settings::parse(flag, text).map(|value| settings.put(flag, value)),
        Successor::Gate(gate) => preset_gate(settings, gate, text),
    }
}
