"""Chooses the next fault.

Faults come in shuffled rounds and not by independent draws, so that no kind is missing from a long run by chance.
"""

import itertools
import time
from collections.abc import Callable, Collection, Iterator

import checks
import faults
import scenarios
from workload import Workload

# Each fault, and how often it occurs in a round.
FAULTS: dict[Callable[[Workload], None], int] = {
    faults.crash_at_any_time: 4,
    faults.crash_in_compaction: 4,
    faults.crash_in_defragmentation: 2,
    faults.kill_then_cut_power: 1,
    faults.long_outage: 2,
    faults.stop_then_cut_power: 1,
    faults.defragment: 1,
    faults.replace_member: 1,
    checks.restore_snapshot: 1,
    checks.compare_members: 2,
    scenarios.postponed_copy: 2,
    scenarios.full_disk: 2,
}
FAULTS_BY_NAME = {fault.__name__: fault for fault in FAULTS}
# This scenario occurs once in a round. It is not in the table, because other faults run inside it.
LARGE_STORE = scenarios.large_store.__name__
FAULTS_IN_LARGE_STORE = 8
# The scenario is not repeated with less time left, because its fill and its mass delete take minutes on a busy machine.
LARGE_STORE_SECONDS = 300
FAULT_NAMES = [*FAULTS_BY_NAME, LARGE_STORE]
# A run begins with these, so that it reaches its goals even on a slow machine.
OPENING = [scenarios.postponed_copy.__name__, scenarios.full_disk.__name__, LARGE_STORE]


class Schedule:
    def __init__(self, workload: Workload, selected: Collection[str], seconds: float) -> None:
        self._workload = workload
        self._selected = selected
        self._deadline = time.monotonic() + seconds
        small_round = [fault.__name__ for fault, times in FAULTS.items() for _ in range(times)]
        self._has_had_large_store = False
        self._faults_in_large_store = self._rounds(small_round)
        opening = [name for name in OPENING if name in selected]
        self._faults = itertools.chain(opening, self._rounds([*small_round, LARGE_STORE]))

    def inject_faults(self) -> None:
        """Returns after the deadline, when the last fault is complete."""
        self._inject(self._faults)

    def _rounds(self, names: list[str]) -> Iterator[str]:
        names = [name for name in names if name in self._selected]
        while names:
            yield from self._workload.generator.sample(names, len(names))

    def _inject(self, names: Iterator[str]) -> None:
        workload = self._workload
        for name in names:
            workload.run.sleep(workload.generator.uniform(0.3, 3))
            workload.cluster.expect_running()
            seconds_left = self._deadline - time.monotonic()
            if seconds_left < 0:
                return
            if name == LARGE_STORE and self._has_had_large_store and seconds_left < LARGE_STORE_SECONDS:
                continue

            workload.run.tell(f"{name}, at revision {workload.model.acknowledged_revision}")
            if name == LARGE_STORE:
                scenarios.large_store(workload, self._inject_into_large_store)
                self._has_had_large_store = True
            else:
                FAULTS_BY_NAME[name](workload)

    def _inject_into_large_store(self) -> None:
        self._inject(itertools.islice(self._faults_in_large_store, FAULTS_IN_LARGE_STORE))
