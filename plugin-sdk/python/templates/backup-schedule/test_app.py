import unittest

from app import Every
from kuorum_sdk import Ctx, testing
from kuorum_sdk.backup_schedule import Backup, Full, Input


class EveryTest(unittest.TestCase):
    def test_a_backup_is_due_by_age_and_the_oldest_is_deleted(self) -> None:
        every = testing.plugin(Every, '{"hours": 1, "keep": 2}')
        existing = [Backup("first", taken_ms=0), Backup("third", taken_ms=2000), Backup("second", taken_ms=1000)]
        for now_ms, action in [(3_601_999, None), (3_602_000, Full())]:
            plan = every.plan_backup(Input(Ctx(now_ms=now_ms), existing=existing))
            self.assertEqual((plan.action, plan.delete), (action, ["first"]))
