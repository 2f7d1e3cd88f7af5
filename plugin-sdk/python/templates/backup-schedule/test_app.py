"""Only the real host evaluates rules. `kuorum plugin simulate` shows the backups that they take and keep."""

import unittest
from unittest.mock import Mock

from app import Schedule
from kuorum_sdk import testing
from kuorum_sdk.backup_schedule import Full, Input
from kuorum_sdk.host.backup_rules import Due, Outcome


class ScheduleTest(unittest.TestCase):
    def test_the_host_plans_by_the_configured_rules(self) -> None:
        for config, full, keep in [
            ("{}", "daily at 02:00 in UTC", "7 daily"),
            ('{"full": "hourly", "keep": "4 weekly"}', "hourly", "4 weekly"),
        ]:
            schedule = testing.plugin(Schedule, config)
            testing.host.planner = planner = Mock(return_value=Outcome(Due.FULL, delete=["oldest"]))
            plan = schedule.plan_backup(Input())
            planner.assert_called_once_with(full, "", keep)
            self.assertEqual((plan.action, plan.delete), (Full(), ["oldest"]))
