"""The checks of whole stores: hashes, restored snapshots, and the state at the end of a run."""

import contextlib
import shutil
from pathlib import Path

from client import Compacted, RequestFailed
from member import Member, initial_cluster_flag
from model import KeyRange
from run import MIB, Violation, expect_equal
from workload import Workload

HASH_SECONDS = 20
# After a defragmentation the store's files may exceed the live data by this factor, plus the fixed part.
SIZE_FACTOR_MAX = 1.15
FIXED_BYTES_MAX = 4_000_000
# A key and its metadata, in both trees.
BYTES_PER_KEY = 100
# Obsolete files are deleted in the background.
DELETION_SECONDS = 30


def compare_members(workload: Workload) -> None:
    """Compares the members' hashes with each other, and one member's keys with the model."""
    member = workload.generator.choice(workload.cluster.members)
    with workload.compactor.paused():
        workload.run.wait_until(lambda: compare_hashes(workload), HASH_SECONDS)
        with contextlib.suppress(RequestFailed):
            workload.readers.compare_store(member.client, workload.settled_revision())


def compare_hashes(workload: Workload) -> bool:
    """Returns false if the hashes are not comparable yet."""
    revision = workload.settled_revision()
    # This read makes each member apply the revision.
    workload.cluster.await_serving()
    try:
        hashes = {member.name: member.client.hash(revision) for member in workload.cluster.members}
    except RequestFailed:
        return False
    if len({result.compacted_revision for result in hashes.values()}) > 1:
        return False
    if len(set(hashes.values())) > 1:
        raise Violation(f"the members' hashes differ at revision {revision}: {hashes}")
    workload.run.count("hashes compared")
    return True


def restore_snapshot(workload: Workload) -> None:
    """Saves a snapshot, restores it as a cluster of its own, and compares that with the model."""
    run, site = workload.run, workload.cluster.site
    snapshot = site.directory / "snapshot.db"
    revision_min = workload.model.acknowledged_revision
    try:
        compacted_revision = save_overtaken_snapshot(workload, snapshot)
    except RequestFailed:
        return

    restored = Member(run, site, "restored", site.directory / "restored")
    restored.flags += [initial_cluster_flag([restored]), f"--restore-from={snapshot}"]
    with contextlib.closing(restored):
        restored.start()
        restored.await_serving()
        revision = restored.client.revision()
        if revision < revision_min:
            raise Violation(f"a snapshot has revision {revision}, after {revision_min} was acknowledged")

        old_revision = workload.generator.randint(min(max(compacted_revision, 1), revision), revision)
        for compared_revision in (revision, old_revision):
            try:
                workload.readers.compare_store(restored.client, compared_revision)
            except Compacted:
                raise Violation(f"a snapshot of revision {revision} lacks revision {compared_revision}") from None
        restored.kill()

    shutil.rmtree(restored.data_dir)
    restored.log.path.unlink()
    snapshot.unlink()
    run.count("snapshots restored")


def save_overtaken_snapshot(workload: Workload, path: Path) -> int:
    """A compaction and a defragmentation overtake the download. Returns a bound of the snapshot's compacted revision."""
    member = workload.generator.choice(workload.cluster.members)
    # A snapshot has only what its member has applied.
    member.await_serving()
    chunks = member.client.snapshot()
    with open(path, "wb") as file:
        file.write(next(chunks))
        compacted_revision = workload.model.compacted_revision
        workload.run.sleep(1)
        workload.compactor.compact(member, workload.model.explained_revision)
        member.client.defragment()
        file.writelines(chunks)
    return compacted_revision


def check_final_state(workload: Workload) -> None:
    """Runs after the clients have stopped. No request may fail here."""
    run, members = workload.run, workload.cluster.members
    # HashKV refuses the compacted revision, so the last revision must be a newer one.
    run.require("a last write succeeds", lambda: workload.blob_writer.write_fence(members[0]))
    revision = workload.settled_revision()
    run.require("the members' hashes are comparable", lambda: compare_hashes(workload))
    for member in members:
        expect_equal(f"the last revision of {member.name}", member.client.revision(), revision)
        workload.readers.compare_store(member.client, revision)

    versions = workload.model.versions_at(KeyRange(b"\0", b"\xff"), revision)
    live_bytes = sum(version.value_bytes + BYTES_PER_KEY for version in versions)
    if not workload.compactor.compact(members[0], revision):
        raise Violation(f"the last compaction, to revision {revision}, has failed")
    # The reply does not wait for the physical compactions of the other members.
    run.sleep(2)
    for member in members:
        check_defragmented_size(workload, member, live_bytes)
        workload.readers.compare_store(member.client, revision)
        expect_equal(f"the alarms of {member.name}", member.client.alarms(), [])
    workload.cluster.expect_running()


def check_defragmented_size(workload: Workload, member: Member, live_bytes: int) -> None:
    def is_small() -> bool:
        return member.store_bytes() + member.deleted_open_bytes() < SIZE_FACTOR_MAX * live_bytes + FIXED_BYTES_MAX

    before = describe_sizes(member)
    member.client.defragment()
    has_shrunk = workload.run.wait_until(is_small, DELETION_SECONDS)
    sizes = f"{live_bytes / MIB:.1f} MiB live; before a defragmentation {before}; after it {describe_sizes(member)}"
    if not has_shrunk:
        raise Violation(f"{member.name} keeps too much disk space: {sizes}")
    workload.run.tell(f"{member.name}: {sizes}")


def describe_sizes(member: Member) -> str:
    return (
        f"dbSize {member.client.db_size_bytes() / MIB:.1f}, files {member.store_bytes() / MIB:.1f}, "
        f"deleted but open {member.deleted_open_bytes() / MIB:.1f}"
    )
