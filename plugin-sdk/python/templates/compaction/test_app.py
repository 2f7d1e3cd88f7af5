import unittest

from app import Keep
from kuorum_sdk import Ctx, testing
from kuorum_sdk.compaction import Input


class KeepTest(unittest.TestCase):
    def test_older_revisions_are_compacted(self) -> None:
        keep = testing.plugin(Keep, '{"revisions": 100}')
        for revision, compact_to in [(150, None), (151, 51)]:
            plan = keep.plan_compaction(Input(Ctx(revision=revision, compact_revision=50)))
            self.assertEqual(plan.compact_to, compact_to)

    def test_keeping_no_history_is_refused(self) -> None:
        for config in ['{"revisions": 0}', '{"revisions": -1}']:
            self.assertEqual(testing.config_errors(Keep, config), ["revisions: must be at least 1"])
