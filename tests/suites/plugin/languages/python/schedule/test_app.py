import unittest
from unittest.mock import Mock

from app import Probe
from kuorum_sdk import testing
from kuorum_sdk.backup_schedule import Full, Incremental, Input, Plan
from kuorum_sdk.host.backup_rules import Due, Outcome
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

    def test_unscripted_rules_name_their_fake(self) -> None:
        self.assertRaisesRegex(AssertionError, "set testing.host.planner", self.probe.plan_backup, Input())
