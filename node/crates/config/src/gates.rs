//! `--feature-gates`: etcd's switches for alpha and beta behaviour.
//!
//! The names are etcd 3.7's, and so are all defaults but one. A gate for a feature that Kuorum does not have is
//! accepted and has no effect.

use std::collections::BTreeMap;

use anyhow::{Result, anyhow};

use super::number;

/// The state of each feature gate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "one switch per gate, named as the operator names them")]
pub struct FeatureGates {
    pub compact_hash_check: bool,
    pub fast_lease_keep_alive: bool,
    pub initial_corrupt_check: bool,
    pub lease_checkpoint: bool,
    pub lease_checkpoint_persist: bool,
    pub priority_request: bool,
    pub set_member_local_addr: bool,
    pub stop_grpc_service_on_defrag: bool,
    pub txn_mode_write_with_shared_buffer: bool,
}

impl Default for FeatureGates {
    fn default() -> Self {
        let mut gates = Self {
            compact_hash_check: false,
            fast_lease_keep_alive: false,
            initial_corrupt_check: false,
            lease_checkpoint: false,
            lease_checkpoint_persist: false,
            priority_request: false,
            set_member_local_addr: false,
            stop_grpc_service_on_defrag: false,
            txn_mode_write_with_shared_buffer: false,
        };
        for gate in &GATES {
            *(gate.field)(&mut gates) = gate.stage == GateStage::Beta;
        }
        gates
    }
}

/// Beta gates are on by default, alpha gates off.
#[derive(Clone, Copy, PartialEq, Eq)]
enum GateStage {
    Alpha,
    Beta,
}

pub(super) struct FeatureGate {
    pub(super) name: &'static str,
    pub(super) about: &'static str,
    stage: GateStage,
    field: fn(&mut FeatureGates) -> &mut bool,
}

const NO_EFFECT: &str = "No effect in Kuorum.";

#[rustfmt::skip]
pub(super) const GATES: [FeatureGate; 9] = [
    // Off in etcd. It costs only a few peer RPCs a minute.
    FeatureGate {
        name: "CompactHashCheck",
        stage: GateStage::Beta,
        field: |g| &mut g.compact_hash_check,
        about: "Compare the members after compactions and reconnections to detect corruption. Off by default in etcd."
    },
    FeatureGate {
        name: "FastLeaseKeepAlive",
        stage: GateStage::Beta,
        field: |g| &mut g.fast_lease_keep_alive,
        about: NO_EFFECT
    },
    FeatureGate {
        name: "InitialCorruptCheck",
        stage: GateStage::Alpha,
        field: |g| &mut g.initial_corrupt_check,
        about: "Compare this member's hash with its peers' before it serves clients."
    },
    FeatureGate {
        name: "LeaseCheckpoint",
        stage: GateStage::Alpha,
        field: |g| &mut g.lease_checkpoint,
        about: "Replicate the remaining TTL of leases, so that a new leader does not reset it."
    },
    FeatureGate {
        name: "LeaseCheckpointPersist",
        stage: GateStage::Alpha,
        field: |g| &mut g.lease_checkpoint_persist,
        about: "No effect in Kuorum. Refused without LeaseCheckpoint, as in etcd."
    },
    FeatureGate {
        name: "PriorityRequest",
        stage: GateStage::Alpha,
        field: |g| &mut g.priority_request,
        about: NO_EFFECT
    },
    FeatureGate {
        name: "SetMemberLocalAddr",
        stage: GateStage::Alpha,
        field: |g| &mut g.set_member_local_addr,
        about: "Connect to peers from the first routable IP address of --initial-advertise-peer-urls."
    },
    FeatureGate {
        name: "StopGRPCServiceOnDefrag",
        stage: GateStage::Alpha,
        field: |g| &mut g.stop_grpc_service_on_defrag,
        about: NO_EFFECT
    },
    FeatureGate {
        name: "TxnModeWriteWithSharedBuffer",
        stage: GateStage::Beta,
        field: |g| &mut g.txn_mode_write_with_shared_buffer,
        about: NO_EFFECT
    },
];

/// The names that set all gates of a stage.
const STAGES: [(&str, GateStage); 2] = [("AllAlpha", GateStage::Alpha), ("AllBeta", GateStage::Beta)];

/// The gates and stages that the operator has named.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct GateChoices(BTreeMap<&'static str, bool>);

impl GateChoices {
    /// Parses `Name=true,Name=false`. The last of a repeated name wins.
    pub(super) fn parse(text: &str) -> Result<Self> {
        let mut choices = Self::default();
        for pair in text.split(',').filter(|pair| !pair.is_empty()) {
            let (name, value) =
                pair.split_once('=').ok_or_else(|| anyhow!("missing bool value for {}", pair.trim()))?;
            let (name, value) = (name.trim(), value.trim());
            let on = number::boolean(value).ok_or_else(|| {
                anyhow!("invalid value of {name}={value}, err: strconv.ParseBool: parsing {value:?}: invalid syntax")
            })?;
            let mut names = GATES.iter().map(|gate| gate.name).chain(STAGES.map(|(name, _)| name));
            let known = names.find(|known| *known == name);
            choices.0.insert(known.ok_or_else(|| anyhow!("unrecognized feature gate: {name}"))?, on);
        }
        Ok(choices)
    }

    /// Adds the choices of a later flag. As in etcd, a stage sets only the gates that are still unset, so its first
    /// value stays.
    pub(super) fn merge(&mut self, later: &Self) {
        for (name, on) in &later.0 {
            if !(self.0.contains_key(name) && STAGES.iter().any(|(stage, _)| stage == name)) {
                self.0.insert(name, *on);
            }
        }
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// A named gate wins over its stage, regardless of the order.
    pub(super) fn gates(&self) -> FeatureGates {
        let mut gates = FeatureGates::default();
        for gate in &GATES {
            let of_stage = STAGES.iter().find(|(_, stage)| *stage == gate.stage).and_then(|(name, _)| self.0.get(name));
            if let Some(on) = self.0.get(gate.name).or(of_stage) {
                *(gate.field)(&mut gates) = *on;
            }
        }
        gates
    }
}

impl FeatureGates {
    /// The name and stage of each gate, and whether it is on.
    pub fn list(mut self) -> impl Iterator<Item = (&'static str, &'static str, bool)> {
        GATES.iter().map(move |gate| {
            let stage = if gate.stage == GateStage::Alpha { "ALPHA" } else { "BETA" };
            (gate.name, stage, *(gate.field)(&mut self))
        })
    }
}

/// One line per gate for the usage text.
pub(super) fn gate_lines() -> Vec<String> {
    let gates = GATES.iter().map(|gate| match gate.stage {
        GateStage::Alpha => format!("{}=true|false (ALPHA - default=false) {}", gate.name, gate.about),
        GateStage::Beta => format!("{}=true|false (BETA - default=true) {}", gate.name, gate.about),
    });
    let all = ["AllAlpha=true|false (ALPHA - default=false)", "AllBeta=true|false (BETA - default=false)"];
    all.into_iter().map(str::to_owned).chain(gates).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_named_gate_wins_over_all() {
        let gates = GateChoices::parse("CompactHashCheck=false,AllAlpha=true,AllBeta=true,FastLeaseKeepAlive=false")
            .expect("gates")
            .gates();
        assert!(!gates.compact_hash_check);
        assert!(gates.initial_corrupt_check);
        assert!(!gates.fast_lease_keep_alive);
    }

    /// The messages are etcd 3.7.3's, after its prefix `invalid value "..." for flag -feature-gates: `.
    #[test]
    fn invalid_gates_are_refused_with_etcds_messages() {
        let error_of = |text| GateChoices::parse(text).expect_err("refused").to_string();
        assert_eq!(error_of("Foo=true"), "unrecognized feature gate: Foo");
        assert_eq!(error_of("CompactHashCheck"), "missing bool value for CompactHashCheck");
        assert_eq!(
            error_of("CompactHashCheck=x"),
            "invalid value of CompactHashCheck=x, err: strconv.ParseBool: parsing \"x\": invalid syntax"
        );
    }
}
