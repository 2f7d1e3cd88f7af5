"""A model checker for the durable core: the WAL, the store, Raft and their maintenance.

Clients write, read and watch while members crash, lose their power, fill their disks and are replaced. A model must explain
every revision and every reply. KUORUM_BIN names the binary, and tests/README.md lists what else a run needs.

An error in a member's log fails the run, and so does a store that stays large after a defragmentation. Only while the checker
fills a disk may a member refuse writes, log errors about disk space, or exit with such an error. A run of ten minutes or more
without --faults must also reach the states in goals.py.

The seed fixes the random choices, but not their timing, so a run is not repeated exactly. The last line begins with PASS or
FAIL. After a failure, the logs and the disk images stay in a directory below TMPDIR.
"""

import argparse
import contextlib
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from checks import check_final_state
from cluster import Cluster
from disk import MKFS_PACKAGES, Disk
from goals import FULL_LENGTH_SECONDS, Goal, missed_goals
from member import Site
from ports import free_ports
from run import MIB, Run
from schedule import FAULT_NAMES, Schedule
from workload import Load, Workload
from writer import TXN_OPS_MAX

# Set once the checker has its own mount namespace.
NAMESPACE_VARIABLE = "KUORUM_CHURN_HAS_NAMESPACE"
# gRPC would log every lost connection, and would prepare for each child process as if that used gRPC too.
GRPC_VARIABLES = {"GRPC_VERBOSITY": "NONE", "GRPC_ENABLE_FORK_SUPPORT": "0"}


def main() -> int:
    options = parse_options()
    binary = find_binary()
    if NAMESPACE_VARIABLE not in os.environ:
        check_prerequisites(options.power)
        # The mounts vanish with the namespace, however the run ends.
        environment = {**os.environ, **GRPC_VARIABLES, NAMESPACE_VARIABLE: "1"}
        os.execvpe("unshare", ["unshare", "--mount", *sys.orig_argv], environment)
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    run = Run(options.seed)
    directory = Path(tempfile.mkdtemp(prefix="kuorum-churn-"))
    site = Site(binary, choose_flags(run) + options.flag, directory, free_ports())
    run.tell(f"seed {run.seed}, file system {options.power}, files in {directory}, flags {' '.join(site.flags)}")
    with contextlib.ExitStack() as cleanup:
        run.guard(lambda: check(run, site, options, cleanup))

    missed = missed_goals(run)
    if missed and options.seconds >= FULL_LENGTH_SECONDS and options.faults is None:
        run.fail(f"a run of full length has not reached: {'; '.join(missed)}")
    print_summary(run)
    if run.failure is not None:
        print(f"FAIL with seed {run.seed}, files in {directory}: {run.failure.splitlines()[0]}")
        return 1
    shutil.rmtree(directory)
    print(f"PASS with seed {run.seed}")
    return 0


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)

    def add_number(flag: str, default: int, meaning: str) -> None:
        parser.add_argument(flag, type=positive, default=default, metavar="N", help=f"{meaning} (default: {default})")

    add_number("--seconds", FULL_LENGTH_SECONDS, "no new fault begins after this time")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 30), help="default: a fresh one")
    parser.add_argument("--members", type=int, choices=[1, 3], default=3, help="default: 3")
    parser.add_argument("--power", choices=MKFS_PACKAGES, default="ext4", help="the file system (default: ext4)")
    add_number("--cold-keys", 24_000, "keys of about 700 bytes that seldom change")
    add_number("--large-mib", 280, "the data that the fault large_store adds to the tables")
    add_number("--disk-mib", 2560, "the size of each member's disk")
    add_number("--rate", 120, "write requests per second, at most")
    parser.add_argument(
        "--faults", nargs="+", choices=FAULT_NAMES, metavar="NAME", help=f"only some of: {', '.join(FAULT_NAMES)}"
    )
    parser.add_argument("--flag", action="append", default=[], help="for all members, as in --flag=--unsafe-no-fsync")
    return parser.parse_args()


def positive(text: str) -> int:
    if int(text) <= 0:
        raise argparse.ArgumentTypeError(f"{text} is not above 0")
    return int(text)


def find_binary() -> Path:
    binary = shutil.which(os.environ.get("KUORUM_BIN", ""))
    if binary is None:
        sys.exit("KUORUM_BIN has to name the program kuorum")
    return Path(binary).absolute()


def check_prerequisites(file_system: str) -> None:
    if os.geteuid() != 0:
        sys.exit("the checker mounts file systems: run it as root")
    for device, module in {"/dev/fuse": "fuse", "/dev/loop-control": "loop"}.items():
        if not os.path.exists(device):
            sys.exit(f"{device} is missing: run modprobe {module}, or pass the device to the container")
    packages = {f"mkfs.{file_system}": MKFS_PACKAGES[file_system], "unshare": "util-linux", "mount": "mount"}
    for program, package in packages.items():
        if shutil.which(program) is None:
            sys.exit(f"{program} is missing: run apt-get install {package}")
    if subprocess.run(["unshare", "--mount", "true"], check=False).returncode != 0:
        sys.exit("the checker needs a mount namespace: give the container the capability SYS_ADMIN")


def choose_flags(run: Run) -> list[str]:
    """With a short Raft log, the WAL is truncated often, and a member that lags needs a Raft snapshot."""
    generator = run.generator("flags")
    return [
        f"--snapshot-count={generator.choice([100, 300, 10_000])}",
        f"--snapshot-catchup-entries={generator.choice([10, 100])}",
        f"--max-txn-ops={TXN_OPS_MAX}",
    ]


def check(run: Run, site: Site, options: argparse.Namespace, cleanup: contextlib.ExitStack) -> None:
    """The caller cleans up after it has recorded a failure, because the cleanup makes the other threads fail too."""
    disks = []
    for number in range(options.members):
        disk = Disk(site.directory / f"disk{number}", options.power, options.disk_mib * MIB, f"{run.seed}/{number}")
        cleanup.callback(disk.close)
        disks.append(disk)
    cluster = Cluster(run, site)
    cleanup.callback(cluster.close)
    cluster.bootstrap(disks)

    workload = Workload(run, cluster, Load(options.rate, options.cold_keys, options.large_mib * MIB))
    workload.start()
    Schedule(workload, options.faults or FAULT_NAMES, options.seconds).inject_faults()
    workload.stop()
    check_final_state(workload)


def print_summary(run: Run) -> None:
    goals = [goal.value for goal in Goal]
    print("\nWarnings in the members' logs:")
    for message, count in run.warnings.most_common():
        print(f"{count:12,}  {message}")
    print("\nCounts:")
    for name in sorted(run.counts.keys() - goals, key=str.lower):
        print(f"{run.counts[name]:12,}  {name}")
    print("\nGoals:")
    for name in goals:
        print(f"{run.counts[name]:12,}  {name}" if run.counts[name] else f" not reached  {name}")
    print()


if __name__ == "__main__":
    sys.exit(main())
