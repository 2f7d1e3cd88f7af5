"""The members on their disks, and the ways in which they crash and return.

Only the main thread changes the cluster. Other threads only choose a member that serves.
"""

import contextlib
import itertools
import random
import shutil
from collections.abc import Callable, Sequence
from typing import NamedTuple

from client import RequestFailed
from disk import Disk
from goals import LARGE_STORE_BYTES, Goal
from member import Member, Site, initial_cluster_flag
from run import POLL_SECONDS, Run

# The other crashes are power cuts, which find more.
KILL_CHANCE = 0.2


class Timing(NamedTuple):
    """How soon a crash comes."""

    # A power cut interrupts one of this many flushes of the first victim's disk.
    flushes_max: int
    # A kill comes within this time.
    kill_seconds_max: float
    # The power is cut after this time, even if the chosen flush has not come.
    patience_seconds: float = 5


SOON = Timing(flushes_max=40, kill_seconds_max=0.15)
# The first reaches into the recovery of the WAL and the store, and the second into the arrival of a Raft snapshot.
DURING_START = (Timing(flushes_max=30, kill_seconds_max=0.5), Timing(flushes_max=200, kill_seconds_max=1.5))


class Cluster:
    def __init__(self, run: Run, site: Site) -> None:
        self.members: list[Member] = []
        self.site = site
        self._run = run
        self._generator = run.generator("cluster")
        # A replaced member stays here and is closed at the end, because another thread may still use its client.
        self._disks: dict[Member, Disk] = {}
        self._numbers = itertools.count(1)

    def bootstrap(self, disks: Sequence[Disk]) -> None:
        self.members = [self._new_member(disk) for disk in disks]
        for member in self.members:
            member.flags.append(initial_cluster_flag(self.members))
        self.restart(self.members, crash_chance=0.5)

    def close(self) -> None:
        for member in self._disks:
            member.close()

    def disk_of(self, member: Member) -> Disk:
        return self._disks[member]

    def serving_member(self, generator: random.Random) -> Member:
        """Waits while all members are down. The main thread limits that time."""
        while not (serving := [member for member in self.members if member.is_serving]):
            self._run.sleep(POLL_SECONDS)
        return generator.choice(serving)

    def choose_victims(self) -> list[Member]:
        """One member or all of them. Only the crash of all shows a lost write, which the others would replace."""
        return self._generator.sample(self.members, self._generator.choice([1, len(self.members)]))

    def expect_running(self) -> None:
        for member in self.members:
            member.expect_running()

    def await_serving(self) -> None:
        for member in self.members:
            member.await_serving()

    def crash(self, victims: Sequence[Member], timing: Timing, meanwhile: Callable[[], object] | None = None) -> None:
        """Kills the victims or cuts their power. `meanwhile` is a request that the crash should interrupt."""
        if self._generator.random() >= KILL_CHANCE:
            self.cut_power(victims, timing, meanwhile)
            return
        if meanwhile is not None:
            self._run.spawn(meanwhile)
        self._run.sleep(self._generator.uniform(0, timing.kill_seconds_max))
        self.kill(victims)

    def kill(self, victims: Sequence[Member]) -> None:
        for member in victims:
            member.kill()
            self._run.count("kills")

    def cut_power(
        self, victims: Sequence[Member], timing: Timing, meanwhile: Callable[[], object] | None = None
    ) -> None:
        """All victims die during a flush of the first victim's disk. Their disks are mounted again on return."""
        first_disk = self._disks[victims[0]]
        pids = [member.pid() for member in victims if member.is_running()]
        first_disk.schedule_cut(self._generator.randint(1, timing.flushes_max), pids)
        if meanwhile is not None:
            self._run.spawn(meanwhile)
        first_disk.await_cut(pids, timing.patience_seconds)
        for member in victims[1:]:
            self._disks[member].cut_power()

        for member in victims:
            member.kill()
        for member in victims:
            self.restore_power(member)

    def restore_power(self, member: Member) -> None:
        unflushed_writes = self._disks[member].restore_power()
        self._run.count("power cuts")
        if unflushed_writes > 0:
            self._run.count("power cuts with unflushed writes")
        if member.table_bytes() > LARGE_STORE_BYTES:
            self._run.count(Goal.LARGE_POWER_CUT.value)

    def restart(self, victims: Sequence[Member], crash_chance: float = 0.3) -> None:
        """Starts the victims, and waits until they serve. With the given chance, a start crashes and is repeated."""
        for member in victims:
            member.start()
        while self._generator.random() < crash_chance:
            member = self._generator.choice(victims)
            self.crash([member], self._generator.choice(DURING_START))
            self._run.count("crashes during a start")
            member.start()
        for member in victims:
            member.await_serving()

    def replace(self, old: Member) -> None:
        """Removes a member, and adds an empty one on the same disk."""
        old.kill()
        self.members = [member for member in self.members if member is not old]
        self.await_serving()
        client = self._generator.choice(self.members).client
        disk = self._disks[old]
        new = self._new_member(disk)

        # The reply to a change may be lost, so the member list decides whether the change has happened.
        def is_replaced() -> bool:
            with contextlib.suppress(RequestFailed):
                member_ids = client.member_ids()
                if new.peer_url in member_ids:
                    return True
                if old.peer_url in member_ids:
                    client.remove_member(member_ids[old.peer_url])
                else:
                    client.add_member(new.peer_url)
            return False

        self._run.require(f"{new.name} replaces {old.name} in the member list", is_replaced)
        shutil.rmtree(old.data_dir)
        disk.sync()

        self.members = [*self.members, new]
        new.flags += [initial_cluster_flag(self.members), "--initial-cluster-state=existing"]
        self.restart([new], crash_chance=0.6)

    def _new_member(self, disk: Disk) -> Member:
        name = f"m{next(self._numbers)}"
        member = Member(self._run, self.site, name, disk.mount_point / name)
        self._disks[member] = disk
        return member
