import unittest
from unittest.mock import Mock

from app import Probe
from kuorum_sdk import Failure, testing
from kuorum_sdk.backup_schedule import Full, Incremental, Input, Plan
from kuorum_sdk.host import state
from kuorum_sdk.host.backup_rules import Due, Outcome
from kuorum_sdk.host.membership import Member
from kuorum_sdk.host.notices import Severity


class ProbeTest(unittest.TestCase):
    def setUp(self) -> None:
        self.probe = testing.plugin(Probe, '{"full": "daily", "keep": "7 daily"}')

    def test_each_outcome_becomes_a_plan(self) -> None:
        for due, action in [(Due.FULL, Full()), (Due.INCREMENTAL, Incremental("")), (Due.NONE, None)]:
            testing.host.planner = Mock(return_value=Outcome(due, ["old"], 5, "why"))
            expected = Plan(action=action, delete=["old"], next_call_in_ms=5, reason="why")
            self.assertEqual(self.probe.plan_backup(Input()), expected)

    def test_notices_are_recorded(self) -> None:
        testing.host.planner = Mock(return_value=Outcome(Due.NONE))
        self.probe.plan_backup(Input())
        self.assertEqual(testing.host.notices[1], ("b", Severity.WARNING, "second"))

    def test_the_state_is_carried_and_outlasts_a_bad_one(self) -> None:
        testing.host.planner = Mock(return_value=Outcome(Due.NONE))
        testing.host.members = [Member(1, "a", False, "0.4.0")]
        self.probe.plan_backup(Input())
        self.assertRaisesRegex(Failure, "16 KiB", state.set, "x" * state.BYTES_MAX)
        self.assertRaisesRegex(Failure, "strings as keys", state.set, {1: 2})
        self.probe.plan_backup(Input())
        self.assertEqual(state.get(), ["1 a false 0.4.0"] * 2)

    def test_unscripted_rules_name_their_fake(self) -> None:
        self.assertRaisesRegex(AssertionError, "set testing.host.planner", self.probe.plan_backup, Input())
