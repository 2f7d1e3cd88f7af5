"""The faults that can hit the cluster in any state. Each returns when all members serve again."""

import contextlib

from client import RequestFailed
from cluster import SOON, Timing
from member import Member
from workload import Workload

DURING_COMPACTION = Timing(flushes_max=150, kill_seconds_max=0.4)
DURING_DEFRAGMENTATION = Timing(flushes_max=250, kill_seconds_max=0.6)
EARLY_IN_START = Timing(flushes_max=25, kill_seconds_max=0.5)


def crash_at_any_time(workload: Workload) -> None:
    victims = workload.cluster.choose_victims()
    workload.cluster.crash(victims, SOON)
    workload.cluster.restart(victims)


def crash_in_compaction(workload: Workload) -> None:
    victims = workload.cluster.choose_victims()
    revision = workload.model.explained_revision
    workload.cluster.crash(victims, DURING_COMPACTION, lambda: workload.compactor.compact(victims[0], revision))
    workload.cluster.restart(victims)


def crash_in_defragmentation(workload: Workload) -> None:
    victims = workload.cluster.choose_victims()
    workload.cluster.crash(victims, DURING_DEFRAGMENTATION, lambda: try_defragment(victims[0]))
    workload.cluster.restart(victims)


def kill_then_cut_power(workload: Workload) -> None:
    """The start after the kill reads unsynced data from the page cache, and the power cut then takes that data away."""
    member = workload.generator.choice(workload.cluster.members)
    workload.cluster.kill([member])
    member.start()
    workload.cluster.cut_power([member], EARLY_IN_START)
    workload.cluster.restart([member])


def long_outage(workload: Workload) -> None:
    """After 7 s the leader keeps no more entries for a silent member, which then needs a Raft snapshot."""
    member = workload.generator.choice(workload.cluster.members)
    workload.cluster.crash([member], SOON)
    if len(workload.cluster.members) > 1:
        workload.run.sleep(workload.generator.uniform(5, 14))
    workload.cluster.restart([member], crash_chance=0.6)


def stop_then_cut_power(workload: Workload) -> None:
    """A clean stop must leave nothing unsynced that the next start relies on."""
    member = workload.generator.choice(workload.cluster.members)
    member.stop()
    workload.run.count("clean stops")
    workload.cluster.disk_of(member).cut_power()
    workload.cluster.restore_power(member)
    workload.cluster.restart([member])


def defragment(workload: Workload) -> None:
    try_defragment(workload.generator.choice(workload.cluster.members))


def replace_member(workload: Workload) -> None:
    if len(workload.cluster.members) > 1:
        workload.cluster.replace(workload.generator.choice(workload.cluster.members))
        workload.run.count("members replaced")


def try_defragment(member: Member) -> None:
    with contextlib.suppress(RequestFailed):
        member.client.defragment()
