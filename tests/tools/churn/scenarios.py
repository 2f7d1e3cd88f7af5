"""The faults that first arrange a state which random traffic seldom or never reaches."""

import contextlib
import math
import time
from collections.abc import Callable, Sequence

from client import Query, RequestFailed
from cluster import SOON, Timing
from faults import crash_at_any_time
from goals import LARGE_STORE_BYTES, Goal
from member import Member
from model import Change
from run import MIB, POLL_SECONDS
from values import BULK_VALUE_BYTES, bulk_value
from workload import Workload, write_blobs
from writer import TXN_OPS_MAX, batches

# With this many versions of each blob, three quarters of their value file are garbage.
BLOB_VERSIONS = 4
# The keys of one request in a mass delete.
KEYS_PER_DELETE = 4000
# The merge follows the reply to the compaction. It reads all tables but writes little, so it takes only seconds.
MERGE_SECONDS = 3
# The wait for the merge after the restart. Without it, the next defragmentation might free the garbage first.
MERGE_WAIT_SECONDS = 90
# A member frees its ballast and its WAL on a full disk, so the crash must follow the filler closely.
WHILE_FULL = Timing(flushes_max=3, kill_seconds_max=0, patience_seconds=0.1)


def postponed_copy(workload: Workload) -> None:
    """Makes a value file that is mostly garbage, and whose live values are deleted after the compacted revision.

    The garbage collection should postpone the copy of that file. Its values must stay readable, also after a crash.
    """
    cluster, writer = workload.cluster, workload.blob_writer
    member = workload.generator.choice(cluster.members)
    with workload.compactor.paused():
        # A garbage collection seals the current value file, so the blobs begin a new one.
        workload.compactor.compact(member, workload.settled_revision())
        for _ in range(BLOB_VERSIONS):
            write_blobs(writer)
        revision = workload.settled_revision()
        writer.delete_until_acknowledged(writer.keys)
        workload.compactor.compact(member, revision)

        crash_at_any_time(workload)
        for member in cluster.members:
            with contextlib.suppress(RequestFailed):
                workload.readers.compare(member.client, Query(writer.key_range, revision), revision)


def full_disk(workload: Workload) -> None:
    """Fills the disks of one or all members under load, and crashes them. Writes must resume once there is space."""
    run, cluster = workload.run, workload.cluster
    victims = cluster.choose_victims()
    # Errors that were logged until now have no excuse.
    cluster.expect_running()
    run.full_disk_until = math.inf

    crash_on_full_disks(workload, victims, seconds=workload.generator.uniform(2, 8))
    if workload.generator.random() < 0.5:
        for member in victims:
            cluster.disk_of(member).fill()
            member.start()
        run.count("starts on a full disk", len(victims))
        crash_on_full_disks(workload, victims, seconds=workload.generator.uniform(0.5, 4))

    for member in victims:
        cluster.disk_of(member).remove_filler()
    cluster.restart(victims)
    run.require("all members accept writes after a full disk", lambda: accepts_writes(workload))
    cluster.expect_running()
    run.full_disk_until = time.monotonic()


def crash_on_full_disks(workload: Workload, victims: Sequence[Member], seconds: float) -> None:
    """Until the crash, the filler takes all space that the members free."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        workload.run.sleep(POLL_SECONDS)
        for member in victims:
            workload.cluster.disk_of(member).fill()
    workload.cluster.crash(victims, WHILE_FULL)
    workload.run.count(Goal.FULL_DISK_CRASH.value, len(victims))


def accepts_writes(workload: Workload) -> bool:
    members = workload.cluster.members
    try:
        has_alarm = any(member.client.alarms() for member in members)
    except RequestFailed:
        return False
    return not has_alarm and all(workload.blob_writer.write_fence(member) for member in members)


def large_store(workload: Workload, inject_faults: Callable[[], None]) -> None:
    """Grows the tables, injects other faults into the large store, and then deletes nearly all of it."""
    run, cluster, writer = workload.run, workload.cluster, workload.bulk_writer

    def fill() -> None:
        for keys in batches(writer.keys, TXN_OPS_MAX):
            writer.write_until_acknowledged([Change(key, bulk_value(writer.generator)) for key in keys])

    filling = run.spawn(fill)
    run.sleep(workload.generator.uniform(0, 5))
    crash_at_any_time(workload)
    run.join(filling)
    tell_table_sizes(workload)

    victims = cluster.choose_victims()
    cluster.cut_power(victims, SOON)
    cluster.restart(victims)
    inject_faults()
    mass_delete(workload)


def mass_delete(workload: Workload) -> None:
    """Cuts the power when the merge that frees the deleted keys is likely to run."""
    run, cluster, writer = workload.run, workload.cluster, workload.bulk_writer
    bulk_bytes = len(writer.keys) * BULK_VALUE_BYTES
    # The files alone could mislead, because a merge has its input and its output on disk.
    is_large = min(bulk_bytes, *table_sizes(workload)) > LARGE_STORE_BYTES
    victims = cluster.choose_victims()
    # A single compaction must turn all deleted keys into garbage, or the merge would begin earlier.
    with workload.compactor.paused():
        run.tell("mass delete")
        for keys in batches(writer.keys, KEYS_PER_DELETE):
            # The first key of each batch stays, so that the merge has live keys to keep in every table.
            writer.delete_until_acknowledged(keys[1:] or keys)
        run.tell("compaction of the mass delete")
        run.require("the mass delete is compacted", lambda: compact_at_full_speed(workload, victims[0]))
        run.sleep(workload.generator.uniform(0, MERGE_SECONDS))
        cluster.cut_power(victims, SOON)
    cluster.restart(victims)

    if is_large:
        run.count(Goal.MASS_DELETE.value)
        run.wait_until(lambda: max(table_sizes(workload)) < bulk_bytes / 2, MERGE_WAIT_SECONDS)
    tell_table_sizes(workload)
    with workload.compactor.paused(), contextlib.suppress(RequestFailed):
        workload.readers.compare_store(victims[0].client, workload.settled_revision())


def compact_at_full_speed(workload: Workload, member: Member) -> bool:
    """While clients write, a member stretches a long compaction over minutes, unless another compaction waits for it."""

    def queue_another() -> None:
        workload.run.sleep(1)
        workload.compactor.compact(member, workload.settled_revision(), is_physical=False)

    revision = workload.settled_revision()
    workload.run.spawn(queue_another)
    return workload.compactor.compact(member, revision)


def table_sizes(workload: Workload) -> list[int]:
    return [member.table_bytes() for member in workload.cluster.members]


def tell_table_sizes(workload: Workload) -> None:
    workload.run.tell(f"MiB of tables in each member: {[size // MIB for size in table_sizes(workload)]}")
