//! Calls on a virtual clock.

use super::*;
use crate::simulated::{InstanceUse, SimulatedPlugin};

/// The number of the first call at which a reused instance is found to differ from a new one.
fn finds_state(guest: &TestPlugin, instance_use: InstanceUse) -> Option<u64> {
    let host = TestHost::new();
    let prepared = host.prepare(guest).unwrap();
    let mut plugin = SimulatedPlugin::new(&prepared, instance_use);
    (0..100).find(|call| plugin.compaction(call * 1_000, &input(), None).map(|call| call.outcome.unwrap()).is_err())
}

#[test]
fn state_between_calls_is_noticed() {
    // The plan's next-call-in-ms counts the calls of the instance.
    let counts = TestPlugin::compaction("counts")
        .check("(i32.store (i32.const 96) (i32.add (i32.load (i32.const 96)) (i32.const 1)))");
    assert_eq!(finds_state(&counts, InstanceUse::Reused), Some(1));
    assert_eq!(finds_state(&counts, InstanceUse::NewForEachCall), None);
    assert_eq!(finds_state(&TestPlugin::compaction("plain"), InstanceUse::Reused), None);
}

#[test]
fn only_a_new_instance_fails() {
    let once = "(if (i32.load (i32.const 200)) (then unreachable)) (i32.store (i32.const 200) (i32.const 1))";
    assert_eq!(finds_state(&TestPlugin::compaction("once").check(once), InstanceUse::Reused), None);
}

#[test]
fn a_quarantine_lasts_by_the_virtual_clock() {
    let host = TestHost::new();
    let prepared = host.prepare(&TestPlugin::compaction("traps").check("unreachable")).unwrap();
    let mut plugin = SimulatedPlugin::new(&prepared, InstanceUse::Reused);
    let calls = [0, 1, 2, 3, 4, 8, 9].map(|second| plugin.compaction(second * 1_000, &input(), None).unwrap());
    assert_eq!(calls.iter().position(|call| call.quarantine == Some(true)), Some(4));
    let is_quarantined = calls.map(|call| call.outcome.err() == Some(PluginFailure::Quarantined));
    assert_eq!(is_quarantined[4..], [false, true, false]);
}
