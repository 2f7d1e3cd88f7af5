"""Runs one Go test in namespaces of its own.

The tests use fixed ports, and etcd's skip themselves once an earlier test of their process has left a goroutine behind. So each
test gets its own process, and a network that has only loopback. Whatever the test has started ends with it.
"""

import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from go_packages import ETCD_TESTS, Package, copy_sources

TIMEOUT_MINUTES = 15
UNSHARE = ["unshare", "--map-root-user", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
# The robustness tests ask each member for its gofail failpoints. Neither store has any, so these ports answer with an empty list.
FAILPOINT_PORTS = [12381, 22381, 32381]
# With -test.v=test2json, this byte marks the lines of the framework, as opposed to a test's own output.
VERDICT = re.compile(r"\x16\s*--- (PASS|FAIL|SKIP): (\S+) \(")


class Test(NamedTuple):
    package: Package
    name: str


class Result(NamedTuple):
    # The test and its subtests that have failed, except those that failed only because a subtest did.
    failures: list[str]
    is_skipped: bool
    seconds: float
    log: Path


def failures_of(name: str, verdicts: dict[str, str], exit_code: int) -> list[str]:
    failed = [test for test, verdict in verdicts.items() if verdict == "FAIL"]
    innermost = [test for test in failed if not any(other.startswith(f"{test}/") for other in failed)]
    # A panic or a timeout exits with 2, and leaves the later subtests without a verdict. An exit code of 1 after a pass is the
    # suite's check for leaked goroutines in its own process, which fails for tests that do not wait until their member has exited.
    if name not in verdicts or exit_code not in (0, 1):
        return sorted({*innermost, name})
    return innermost


def enter(package: Package, programs: Path, arguments: list[str], log: Path) -> int:
    """Runs a package's binary with `programs` first in PATH, and returns its exit code."""
    with tempfile.TemporaryDirectory(prefix="k") as scratch:
        sources = package.sources
        if package.module == ETCD_TESTS:
            # These tests create sockets with fixed names in their working directory.
            sources = Path(scratch, "tests")
            copy_sources(package.sources, sources)
            arguments = [*arguments, f"-bin-dir={programs}"]

        script = ["ip link set lo up"]
        if package.suite == "integration":
            # kube-apiserver advertises the address of the default route. This one is reserved for documentation, and leads to loopback.
            script += ["ip address add 192.0.2.1/32 dev lo", "ip route add default dev lo"]
        if package.suite == "robustness":
            Path(scratch, "index.html").touch()
            for port in FAILPOINT_PORTS:
                script.append(f'"$PYTHON" -m http.server --bind 127.0.0.1 --directory "$TMPDIR" {port} &>/dev/null &')
                script.append(f"until (: </dev/tcp/127.0.0.1/{port}) 2>/dev/null; do kill -0 $!; sleep 0.1; done")
        # With a command after the test, the shell stays process 1, and reaps orphans.
        script += ['"$@"', "exit"]

        # A user's ETCD_* variables would configure the members, and a proxy can't be reached.
        environment = {
            "PATH": f"{programs}:{os.environ['PATH']}:/sbin",
            "HOME": scratch,
            "TMPDIR": scratch,
            "PYTHON": sys.executable,
            "RESULTS_DIR": str(log.with_suffix("")),
            "AWS_EC2_METADATA_DISABLED": "true",
        }
        command = [*UNSHARE, "bash", "-ec", "\n".join(script), "test", str(package.binary), *arguments]
        log.parent.mkdir(parents=True, exist_ok=True)
        with log.open("wb") as output:
            directory = sources / package.directory
            return subprocess.call(command, cwd=directory, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output)


def list_tests(package: Package, programs: Path) -> list[Test]:
    log = package.binary.with_suffix(".list")
    exit_code = enter(package, programs, ["-test.list=^Test"], log)
    names = re.findall(r"^Test\w+$", log.read_text(), re.M)
    if exit_code != 0 or not names:
        sys.exit(f"FAILED: {package.binary} lists no tests:\n{log.read_text()}")
    return [Test(package, name) for name in names]


def run(test: Test, omitted_subtests: list[str], programs: Path, log: Path) -> Result:
    arguments = [f"-test.run=^{test.name}$", "-test.v=test2json", f"-test.timeout={TIMEOUT_MINUTES}m"]
    if omitted_subtests:
        patterns = ["/".join(f"^{re.escape(part)}$" for part in name.split("/")) for name in omitted_subtests]
        arguments.append(f"-test.skip={'|'.join(patterns)}")

    started = time.monotonic()
    exit_code = enter(test.package, programs, arguments, log)
    verdicts = {name: verdict for verdict, name in VERDICT.findall(log.read_text(errors="replace"))}
    failures = failures_of(test.name, verdicts, exit_code)
    return Result(failures, verdicts.get(test.name) == "SKIP", time.monotonic() - started, log)
