#!/usr/bin/env python3
"""Runs the Rust tests of `make test-all` from one queue, each in its own process.

Standard input is the JSON output of `cargo test --no-run`. A test passes only if libtest says that it ran. Nothing is retried.
"""

import argparse
import contextlib
import json
import os
import re
import secrets
import signal
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import dataclass, replace
from pathlib import Path

# In a user namespace, anyone may mount a tmpfs and listen on port 53.
AS_ROOT = ["unshare", "--map-root-user", "--mount", "--net", "sh", "-c", 'PATH=$PATH:/sbin ip link set lo up && exec "$@"', "sh"]


@dataclass(frozen=True)
class Test:
    suite: str
    name: str
    executable: str
    directory: Path
    is_black_box: bool
    # None if plain `cargo test` runs it.
    ignored_because: str | None
    limits: str = "shipped"

    def __str__(self) -> str:
        return f"{self.suite} {self.name}" + (" (small limits)" if self.limits == "small" else "")


@dataclass(frozen=True)
class Outcome:
    test: Test
    has_passed: bool
    seconds: float
    output: str


def listed(executable: str, *flags: str) -> list[str]:
    lines = subprocess.check_output([executable, "--list", "--format=terse", *flags], text=True).splitlines()
    return [line.removesuffix(": test") for line in lines]


def ignored(executable: str) -> dict[str, str]:
    """The ignored tests and their reasons. libtest prints a reason only when it is asked to run the test."""
    names = listed(executable, "--ignored")
    output = subprocess.check_output([executable, "--exact", *names], text=True) if names else ""
    reasons = dict(re.findall(r"^test (\S+) .*ignored, (.*)$", output, re.MULTILINE))
    return {name: reasons.get(name, "") for name in names}


def find_tests(cargo_output: Iterable[str]) -> Iterator[Test]:
    messages = [json.loads(line) for line in cargo_output]
    if not messages or not messages[-1].get("success"):
        sys.exit("no test ran: the build failed")
    for message in messages:
        if (executable := message.get("executable")) and message["profile"]["test"]:
            target, directory, reasons = message["target"], Path(message["manifest_path"]).parent, ignored(executable)
            is_black_box = directory.name == "tests" and target["kind"] == ["test"]
            for name in listed(executable):
                yield Test(target["name"], name, executable, directory, is_black_box, reasons.get(name))


def matching(tests: list[Test], patterns: list[str]) -> list[Test]:
    """Exits if a pattern matches nothing, so that a renamed test does not leave its group in silence."""
    for pattern in patterns:
        if not any(pattern in str(test) for test in tests):
            sys.exit(f"no test has {pattern!r} in its name: correct the filter, or tests/tools/runner/groups.toml")
    return [test for test in tests if any(pattern in str(test) for pattern in patterns)]


def kill_group(process_id: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process_id, signal.SIGKILL)


class Runner:
    def __init__(self, seed: str, timeout_seconds: float) -> None:
        self.environment = {**os.environ, "KUORUM_SEED": seed, "PROPTEST_RNG_SEED": seed}
        self.timeout_seconds = timeout_seconds
        self.running: set[int] = set()

    def run_all(self, tests: list[Test], jobs: int) -> list[Outcome]:
        pool, outcomes = ThreadPoolExecutor(jobs), []
        try:
            for future in as_completed([pool.submit(self.run, test) for test in tests]):
                outcomes.append(outcome := future.result())
                print(f"{'ok' if outcome.has_passed else 'FAILED':6} {outcome.seconds:6.1f} s  {outcome.test}", flush=True)
        finally:
            # Ctrl-C does not reach the tests, since each has its own process group.
            pool.shutdown(wait=False, cancel_futures=True)
            for process_id in list(self.running):
                kill_group(process_id)
        return outcomes

    def run(self, test: Test) -> Outcome:
        wrapper = AS_ROOT if "mount" in (test.ignored_because or "") and os.geteuid() != 0 else []
        command = [*wrapper, test.executable, "--exact", test.name, "--include-ignored", "--nocapture"]
        environment = self.environment | ({"KUORUM_LIMITS": "small"} if test.limits == "small" else {})
        began, note = time.monotonic(), ""
        with tempfile.TemporaryFile("w+", errors="replace") as log:
            # With autogroup scheduling, Linux shares the CPU equally between sessions. In one session, other tests would starve
            # the work that a member does at a low priority, such as a hash or a compilation.
            process = subprocess.Popen(
                command, cwd=test.directory, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )
            self.running.add(process.pid)
            try:
                process.wait(self.timeout_seconds)
            except subprocess.TimeoutExpired:
                kill_group(process.pid)
                process.wait()
                note = f"\nkilled after {self.timeout_seconds} s"
            self.running.remove(process.pid)
            log.seek(0)
            output = log.read() + note
        has_passed = process.returncode == 0 and "test result: ok. 1 passed; 0 failed; 0 ignored" in output
        return Outcome(test, has_passed, time.monotonic() - began, output)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("filters", nargs="*", help="run only the tests that have one of these texts in their name")
    parser.add_argument("--suite", action="append", default=[], help="run only this test binary; may be repeated")
    parser.add_argument("--jobs", type=int, required=True, help="the number of tests at a time")
    parser.add_argument("--timeout-minutes", type=float, default=20, help="the time after which a test counts as hanging")
    arguments = parser.parse_args()
    groups = tomllib.loads(Path(__file__).with_name("groups.toml").read_text(encoding="utf-8"))
    known = list(find_tests(sys.stdin))
    known += [replace(test, limits="small") for test in matching(known, groups["small_limits"])]
    random, long, alone = (set(matching(known, groups[name])) for name in ["fresh_seeds", "long", "alone"])
    tests = [test for test in known if test.is_black_box or test.ignored_because is not None or test in random]
    if unknown := set(arguments.suite) - {test.suite for test in tests}:
        parser.error(f"there is no suite {', '.join(unknown)}")
    tests = matching([test for test in tests if test.suite in arguments.suite or not arguments.suite], arguments.filters or [""])
    # The order of the last words mixes the suites, so that tests that wait run beside tests that compute.
    tests.sort(key=lambda test: (test not in long, test.name[::-1]))

    seed = os.environ.get("KUORUM_SEED") or str(secrets.randbits(44))
    print(f"running {len(tests)} tests with KUORUM_SEED={seed}", flush=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    runner = Runner(seed, 60 * arguments.timeout_minutes)
    outcomes = runner.run_all([test for test in tests if test not in alone], arguments.jobs)
    outcomes += runner.run_all([test for test in tests if test in alone], 1)
    assert len(outcomes) == len(tests), "every test has run"
    failures = [outcome for outcome in outcomes if not outcome.has_passed]
    for failure in failures:
        print(f"\n---- {failure.test} ----\n{failure.output}")
    for failure in failures:
        print(f"failed: make long-test KUORUM_SEED={seed} TESTS={failure.test.name}")
    ran_ignored = sum(test.ignored_because is not None and test.limits == "shipped" for test in tests)
    print(f"{ran_ignored} of these tests are ignored by `make test`. The others ran again, with other seeds or limits.")
    print(f"{len(outcomes) - len(failures)} passed, {len(failures)} failed")
    return 1 if failures else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("interrupted: not all tests ran")
