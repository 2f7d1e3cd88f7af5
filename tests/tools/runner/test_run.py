"""The runner must not take a test that did not run for one that passed."""

import tempfile
import unittest
from pathlib import Path

import run

PASSED = "echo 'test result: ok. 1 passed; 0 failed; 0 ignored'"


def passes(script: str, timeout_seconds: float = 600) -> bool:
    with tempfile.TemporaryDirectory() as directory:
        executable = Path(directory) / "suite"
        executable.write_text(f"#!/bin/sh\n{script}\n")
        executable.chmod(0o700)
        test = run.Test("suite", "name", str(executable), Path(directory), is_black_box=True, ignored_because=None)
        return run.Runner("1", timeout_seconds).run(test).has_passed


class RunnerTest(unittest.TestCase):
    def test_only_a_test_that_ran_to_its_end_passes(self) -> None:
        self.assertTrue(passes(PASSED))
        self.assertFalse(passes(f"{PASSED}; exit 1"))
        self.assertFalse(passes("exit 0"))
        self.assertFalse(passes("echo 'test result: ok. 0 passed; 0 failed; 1 ignored'"))
        self.assertFalse(passes(f"sleep 600; {PASSED}", timeout_seconds=0.1))

    def test_each_test_leads_its_own_session(self) -> None:
        self.assertTrue(passes(f"[ $(ps -o sid= -p $$) = $$ ] && {PASSED}"))

    def test_a_pattern_without_a_test_fails(self) -> None:
        with self.assertRaisesRegex(SystemExit, "renamed"):
            run.matching([], ["renamed"])

    def test_a_failed_build_fails(self) -> None:
        for output in [[], ['{"reason": "build-finished", "success": false}']]:
            with self.assertRaisesRegex(SystemExit, "the build failed"):
                list(run.find_tests(output))
