#!/usr/bin/env python3
"""Runs the test suites of etcd and Kubernetes on Kuorum and on etcd. `make conformance` calls this.

expected.toml lists the tests that fail or are omitted, each with its reason. Any other failure fails the run. So does a listed
test that passes, and a test that skips itself on Kuorum but not on etcd. No test is repeated.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import sandbox
from expectations import STORES, Expectations
from go_packages import HERE, SUITES, build
from sandbox import Result, Test

TARGET = Path(os.environ.get("CARGO_TARGET_DIR", HERE.parents[2] / "target")).resolve()
PLACE = TARGET / "conformance"
EXPECTED = Expectations.parse((HERE / "expected.toml").read_text())
COLUMNS = ["passed", "failed as expected", "skipped", "omitted", "UNEXPECTED"]


def install_programs(store: str) -> Path:
    """Returns a directory in which the store is `etcd`, beside etcd's tools. They are copies, so a build can't change them."""
    oracle = Path(os.environ["KUORUM_ORACLE_DIR"])
    programs = PLACE / store / "bin"
    if programs.parent.exists():
        shutil.rmtree(programs.parent)
    programs.mkdir(parents=True)
    shutil.copy(os.environ["KUORUM_BIN"] if store == "kuorum" else oracle / "etcd", programs / "etcd")
    for tool in ["etcdctl", "etcdutl"]:
        shutil.copy(oracle / tool, programs)
    return programs


def run_suite(store: str, tests: list[Test], programs: Path, jobs: int) -> dict[Test, Result]:
    def run(test: Test) -> Result:
        expected = EXPECTED.of(store, test.package.suite, test.name)
        log = PLACE / store / test.package.suite / test.package.name / f"{test.name}.log"
        result = sandbox.run(test, [entry.name for entry in expected.omitted], programs, log)
        print(f"{result.seconds:6.1f} s  {store}, {test.package.name}: {test.name}: {outcome_of(store, test, result)}", flush=True)
        return result

    together, alone = [], []
    for test in tests:
        expected = EXPECTED.of(store, test.package.suite, test.name)
        if any(entry.name == test.name for entry in expected.omitted):
            continue
        if expected.alone:
            alone.append(test)
        else:
            together.append(test)

    with ThreadPoolExecutor(jobs) as pool:
        results = dict(zip(together, pool.map(run, together), strict=True))
    for test in alone:
        results[test] = run(test)
    return results


def surprises_of(store: str, test: Test, result: Result) -> list[str]:
    return EXPECTED.of(store, test.package.suite, test.name).surprises(result.failures)


def outcome_of(store: str, test: Test, result: Result | None) -> str:
    if result is None:
        return "omitted"
    if surprises_of(store, test, result):
        return "UNEXPECTED"
    if result.failures:
        return "failed as expected"
    return "skipped" if result.is_skipped else "passed"


def problems_of(results: dict[str, dict[Test, Result]]) -> list[str]:
    problems = []
    for store, of_store in results.items():
        for test, result in of_store.items():
            surprises = surprises_of(store, test, result)
            on_etcd = results.get("etcd", {}).get(test)
            if result.is_skipped and on_etcd and not on_etcd.is_skipped:
                surprises.append(f"{test.name} skipped itself, but it runs on etcd")
            problems += [f"{store}: {surprise}; see {result.log}" for surprise in surprises]
    return problems


def check_entries(suite: str, tests: list[Test]) -> None:
    names = {test.name for test in tests}
    unknown = [entry.name for kind in EXPECTED for entry in kind if entry.suite == suite and entry.test not in names]
    if unknown:
        sys.exit(f"FAILED: expected.toml names tests that the suite {suite} does not contain: {', '.join(unknown)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("suites", nargs="*", choices=list(SUITES), help="the suites to run; all by default")
    parser.add_argument("--store", choices=STORES, help="run on this store only")
    parser.add_argument("--only", default="", metavar="REGEX", help="run only the tests whose name contains a match")
    parser.add_argument("--jobs", type=int, default=os.process_cpu_count(), help="tests at a time; one per core by default")
    options = parser.parse_args()
    if subprocess.call([*sandbox.UNSHARE, "true"]) != 0:
        sys.exit("FAILED: the tests need namespaces of their own: run as root, or allow unprivileged user namespaces")

    programs = {store: install_programs(store) for store in STORES if options.store in (None, store)}
    results: dict[str, dict[Test, Result]] = {store: {} for store in programs}
    rows = []
    for suite in options.suites or SUITES:
        tests = []
        for package in build(suite, PLACE):
            tests += sandbox.list_tests(package, next(iter(programs.values())))
        check_entries(suite, tests)
        tests = [test for test in tests if re.search(options.only, test.name)]
        for store in programs:
            results[store] |= run_suite(store, tests, programs[store], options.jobs)
            counts = Counter(outcome_of(store, test, results[store].get(test)) for test in tests)
            rows.append([suite, store, *(str(counts[column]) for column in COLUMNS)])

    print()
    for row in [["suite", "store", *COLUMNS], *rows]:
        print(f"{row[0]:12}{row[1]:7}", *(count.rjust(len(column)) for count, column in zip(row[2:], COLUMNS, strict=True)), sep="  ")
    if not any(results.values()):
        sys.exit(f"FAILED: no test ran with --only={options.only}")
    if problems := problems_of(results):
        sys.exit("\n  ".join(["FAILED:", *problems]))


if __name__ == "__main__":
    main()
