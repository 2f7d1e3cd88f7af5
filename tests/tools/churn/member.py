"""One member: its process, its log and its files."""

import atexit
import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import kuorum
from client import Client, RequestFailed
from member_log import FULL_DISK_TEXT, MemberLog
from run import HANG_SECONDS, Run, Violation

# A short timeout, so that the wait for a start soon notices a member that has exited.
PROBE_SECONDS = 2


@dataclass(frozen=True)
class Site:
    """What all members of a run have in common."""

    binary: Path
    flags: list[str]
    directory: Path
    ports: Iterator[int]


class Member:
    def __init__(self, run: Run, site: Site, name: str, data_dir: Path) -> None:
        client_port = next(site.ports)
        client_url = f"http://127.0.0.1:{client_port}"
        self.name = name
        self.data_dir = data_dir
        self.peer_url = f"http://127.0.0.1:{next(site.ports)}"
        self.client = Client(run, name, client_port)
        self.log = MemberLog(run, site.directory / f"{name}.log")
        # Whether clients should choose this member.
        self.is_serving = False
        # Flags may be added until the first start.
        self.flags = [
            f"--name={name}",
            f"--data-dir={data_dir}",
            f"--listen-client-urls={client_url}",
            f"--advertise-client-urls={client_url}",
            f"--listen-peer-urls={self.peer_url}",
            f"--initial-advertise-peer-urls={self.peer_url}",
            *site.flags,
        ]
        self._run = run
        self._binary = site.binary
        self._process: kuorum.Process | None = None

    def start(self) -> None:
        command = ["env", *kuorum.TEST_VARIABLES, self._binary, *self.flags]
        # A member takes flags from variables, and those of the caller are not meant for it.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("ETCD_")}
        self._process = kuorum.Process(command, self.log.path, env=environment)

    def is_running(self) -> bool:
        return self._process is not None and self._process.running.poll() is None

    def pid(self) -> int:
        assert self._process is not None
        return self._process.running.pid

    def await_serving(self) -> None:
        def serves() -> bool:
            self.expect_running()
            try:
                self.client.revision(PROBE_SECONDS)
            except RequestFailed:
                return False
            return True

        self._run.require(f"{self.name} serves", serves)
        self.is_serving = True

    def expect_running(self) -> None:
        is_running = self.is_running()
        self.log.check()
        if not is_running:
            raise Violation(f"{self.name} has ended by itself: {self.log.last_line}")

    def kill(self) -> None:
        """Kills the member unless a power cut has done so, and checks that it has not ended for another reason."""
        exit_code = self._end(signal.SIGKILL)
        self.log.check()
        if exit_code == -signal.SIGKILL:
            return
        # A start may be refused on a full disk, and a failed sync stops a member.
        if time.monotonic() < self._run.full_disk_until and FULL_DISK_TEXT.search(self.log.last_line):
            self._run.tell(f"{self.name} has exited on its full disk: {self.log.last_line}")
            self._run.count("exits on a full disk")
            return
        raise Violation(f"{self.name} has ended by itself with code {exit_code}: {self.log.last_line}")

    def stop(self) -> None:
        exit_code = self._end(signal.SIGTERM)
        self.log.check()
        if exit_code not in (0, -signal.SIGTERM):
            raise Violation(f"{self.name} has ended with code {exit_code} after SIGTERM: {self.log.last_line}")

    def close(self) -> None:
        if self._process is not None:
            self._end(signal.SIGKILL)
        self.client.close()

    def table_bytes(self) -> int:
        """While a Raft snapshot arrives there are two stores. Only the larger one counts."""
        stores = self.data_dir.glob("member/store*")
        return max((file_bytes(files_below(store / "keyspaces")) for store in stores), default=0)

    def store_bytes(self) -> int:
        """Leaves out the engine's journals, which are preallocated and stay empty."""
        stores = self.data_dir.glob("member/store*")
        return file_bytes(path for store in stores for path in files_below(store) if path.suffix != ".jnl")

    def deleted_open_bytes(self) -> int:
        """The disk space of files that are deleted, but that the member still holds open."""
        statuses = statuses_of(Path(f"/proc/{self.pid()}/fd").iterdir())
        return sum(status.st_blocks * 512 for status in statuses if status.st_nlink == 0)

    def _end(self, signal_number: signal.Signals) -> int:
        assert self._process is not None
        self.is_serving = False
        self._process.running.send_signal(signal_number)
        try:
            exit_code = self._process.running.wait(HANG_SECONDS)
        except subprocess.TimeoutExpired:
            raise Violation(f"{self.name} still runs {HANG_SECONDS} s after {signal_number.name}") from None
        # By the end of a long run, the ID of this process may belong to another one.
        atexit.unregister(self._process.kill)
        return exit_code


def initial_cluster_flag(members: Iterable[Member]) -> str:
    return "--initial-cluster=" + ",".join(f"{member.name}={member.peer_url}" for member in members)


def files_below(directory: Path) -> Iterator[Path]:
    for parent, _, names in os.walk(directory):
        yield from (Path(parent, name) for name in names)


def file_bytes(paths: Iterable[Path]) -> int:
    return sum(status.st_size for status in statuses_of(paths))


def statuses_of(paths: Iterable[Path]) -> Iterator[os.stat_result]:
    for path in paths:
        # The member deletes and closes files at any time.
        with contextlib.suppress(FileNotFoundError):
            yield path.stat()
