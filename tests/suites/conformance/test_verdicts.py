"""Checks that no failure of a suite can pass unnoticed. `make test-all` runs this, but not the suites."""

import re
import unittest
from pathlib import Path

from conformance import problems_of
from expectations import Expectations
from go_packages import ETCD_PINS, HERE, KUBERNETES_PINS, SUITES, Package
from sandbox import Result, Test, failures_of

ONE_SUBTEST = '[[fails]]\nsuite = "e2e"\nstores = ["kuorum"]\ntests = ["TestA/one"]\nreason = "why"'


class Verdicts(unittest.TestCase):
    def test_only_the_innermost_failure_counts(self) -> None:
        verdicts = {"TestA": "FAIL", "TestA/one": "FAIL", "TestA/two": "PASS"}
        self.assertEqual(failures_of("TestA", verdicts, 1), ["TestA/one"])
        self.assertEqual(failures_of("TestA", {"TestA": "PASS"}, 0), [])

    def test_a_panic_and_a_missing_verdict_fail_the_whole_test(self) -> None:
        self.assertEqual(failures_of("TestA", {"TestA": "FAIL", "TestA/one": "FAIL"}, 2), ["TestA", "TestA/one"])
        self.assertEqual(failures_of("TestA", {"TestA": "PASS"}, -9), ["TestA"])
        self.assertEqual(failures_of("TestA", {}, 0), ["TestA"])

    def test_an_entry_excuses_only_its_subtest_on_its_store(self) -> None:
        expected = Expectations.parse(ONE_SUBTEST)
        on_kuorum = expected.of("kuorum", "e2e", "TestA")
        self.assertEqual(on_kuorum.surprises(["TestA/one/deeper"]), [])
        self.assertEqual(on_kuorum.surprises(["TestA/one", "TestA/oneself", "TestA"]), ["TestA/oneself failed", "TestA failed"])
        self.assertEqual(expected.of("etcd", "e2e", "TestA").surprises(["TestA/one"]), ["TestA/one failed"])

    def test_an_entry_that_no_longer_fails_is_reported(self) -> None:
        surprises = Expectations.parse(ONE_SUBTEST).of("kuorum", "e2e", "TestA").surprises([])
        self.assertEqual(surprises, ["TestA/one did not fail: remove it from expected.toml"])

    def test_an_entry_needs_a_reason(self) -> None:
        with self.assertRaisesRegex(ValueError, "needs a reason"):
            Expectations.parse(ONE_SUBTEST.replace("why", ""))

    def test_a_test_may_not_skip_itself_on_kuorum_alone(self) -> None:
        test = Test(Package("e2e", "", Path(), "", Path()), "TestA")
        skipped, passed = Result([], True, 0, Path("log")), Result([], False, 0, Path("log"))
        self.assertEqual(problems_of({"kuorum": {test: skipped}, "etcd": {test: skipped}}), [])
        problems = problems_of({"kuorum": {test: skipped}, "etcd": {test: passed}})
        self.assertEqual(problems, ["kuorum: TestA skipped itself, but it runs on etcd; see log"])


class Pins(unittest.TestCase):
    def test_the_suites_have_the_version_of_the_oracle(self) -> None:
        oracle = (HERE.parents[1] / "tools/oracle/go.mod").read_text()
        [version] = re.findall(r"go.etcd.io/etcd/server/v3 (v\S+)", oracle)
        self.assertIn(f"go.etcd.io/etcd/tests/v3 {version}\n", (ETCD_PINS / "go.mod").read_text())

    def test_every_package_is_pinned(self) -> None:
        imports = (ETCD_PINS / "suites.go").read_text() + (KUBERNETES_PINS / "suites.go").read_text()
        packages = [f"{module}/{directory}" for module, directories in SUITES.values() for directory in directories]
        self.assertCountEqual(re.findall(r'_ "(.*)"', imports), packages)
