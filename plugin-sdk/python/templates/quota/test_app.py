import unittest

from app import Full
from kuorum_sdk import testing
from kuorum_sdk.quota import Alarm, Input, MemberUsage


class FullTest(unittest.TestCase):
    def test_the_fullest_member_decides(self) -> None:
        full = testing.plugin(Full, '{"percent": 90}')
        for db_bytes, quota_bytes, alarm in [(89, 100, Alarm.NONE), (90, 100, Alarm.NOSPACE), (90, 0, Alarm.NONE)]:
            members = [MemberUsage(1, 10, 0, 0), MemberUsage(2, db_bytes, 0, 0)]
            self.assertEqual(full.evaluate(Input(members=members, quota_bytes=quota_bytes)).alarm, alarm)

    def test_a_percentage_out_of_range_is_refused(self) -> None:
        for config in ['{"percent": 0}', '{"percent": 101}']:
            self.assertEqual(testing.config_errors(Full, config), ["percent: must be from 1 to 100"])
