"""A writer owns the keys below one prefix, and records each of its writes in the model.

If a request fails, the writer does not know whether it has taken effect. It then puts a *fence*, a key of its own, until one
put is acknowledged. That put decides all earlier requests, and a watch up to its revision shows which of them have taken
effect. So the model is exact again before the writer's next request.
"""

import contextlib
import itertools
from collections.abc import Callable, Iterator, Sequence

from client import Client, NoSpace, RequestFailed, WriteReply
from cluster import Cluster
from goals import Goal
from member import Member
from model import Change, Event, KeyRange, Model, Version
from run import Run, Violation, expect_same_items

# Gives a request that is still on its way between members the time to arrive before the fence.
FENCE_DELAY_SECONDS = 0.4
WATCH_SECONDS = 30
# Members get this as --max-txn-ops, because large txns fill a store with the least CPU time. This many values
# below 2 KiB fit into a request.
TXN_OPS_MAX = 600


class Writer:
    def __init__(self, run: Run, model: Model, cluster: Cluster, name: str, key_count: int) -> None:
        prefix = f"{name}/".encode()
        # Some keys end in the bytes that an encoding of keys is most likely to get wrong.
        self.keys = [b"%s%07d%s" % (prefix, number, b"\0\xff" * (number % 17 == 0)) for number in range(key_count)]
        self.key_range = KeyRange(prefix, prefix + b"\xff")
        self.generator = run.generator(f"writer {name}")
        self.run = run
        self.model = model
        self.cluster = cluster
        self._fence_key = prefix + b"fence"
        self._fence_numbers = itertools.count()
        model.add_keys([*self.keys, self._fence_key])

    def send(self, request: Callable[[Client], WriteReply], changes: Sequence[Change]) -> WriteReply | None:
        """Sends a request that must make exactly these changes. Returns None if it has failed, with or without effect."""
        return self._send_to(self.cluster.serving_member(self.generator), request, changes)

    def write(self, changes: Sequence[Change]) -> bool:
        """Makes the changes in one txn. Returns whether it was acknowledged."""
        return self.send(lambda client: client.write(changes), changes) is not None

    def write_until_acknowledged(self, changes: Sequence[Change]) -> None:
        self.run.require("a txn is acknowledged", lambda: self.write(changes))

    def delete(self, keys: Sequence[bytes], *, wants_previous: bool) -> bool:
        """Deletes neighbouring keys as one range. Returns whether that was acknowledged."""
        previous = self.latest_versions(keys)
        changes = [Change(version.key, None) for version in previous]
        reply = self.send(lambda client: client.delete(KeyRange.spanning(keys), wants_previous=wants_previous), changes)
        if reply is not None and wants_previous:
            expect_same_items("the prev_kvs of a delete", reply.previous, previous)
        return reply is not None

    def delete_until_acknowledged(self, keys: Sequence[bytes]) -> None:
        self.run.require("a delete is acknowledged", lambda: self.delete(keys, wants_previous=False))

    def write_fence(self, member: Member) -> bool:
        """Returns whether the member has acknowledged a write."""
        fence = self._next_fence()
        return self._send_to(member, lambda client: client.write([fence]), [fence]) is not None

    def latest_versions(self, keys: Sequence[bytes]) -> list[Version]:
        return [version for key in keys if (version := self.model.latest(key))]

    def record(self, revision: int, changes: Sequence[Change]) -> None:
        self.model.record(revision, changes)
        self.run.count("writes")

    def _send_to(
        self, member: Member, request: Callable[[Client], WriteReply], changes: Sequence[Change]
    ) -> WriteReply | None:
        try:
            reply = request(member.client)
        except NoSpace:
            self.run.count(Goal.REFUSED_WRITE.value)
            return None
        except RequestFailed:
            self._resolve(member, changes)
            return None
        if changes:
            self.record(reply.revision, changes)
        return reply

    def _next_fence(self) -> Change:
        return Change(self._fence_key, b"%d" % next(self._fence_numbers))

    def _resolve(self, member: Member, changes: Sequence[Change]) -> None:
        self.run.count("writes with an unknown outcome")
        undecided = [changes]
        fence_revision = self._put_fence(member, undecided)
        self.model.expect_unused(fence_revision)

        def has_seen_fence() -> bool:
            client = self.cluster.serving_member(self.generator).client
            with contextlib.suppress(RequestFailed):
                for events in client.watch(self.key_range, self.model.explained_revision + 1, WATCH_SECONDS):
                    self._record_observed(events, undecided)
                    if events[-1].revision >= fence_revision:
                        return True
            return False

        self.run.require(f"a watch shows the acknowledged revision {fence_revision}", has_seen_fence)
        fence = self.model.latest(self._fence_key)
        if fence is None or fence.mod_revision != fence_revision:
            raise Violation(f"the acknowledged write of revision {fence_revision} is lost")

    def _put_fence(self, member: Member, undecided: list[Sequence[Change]]) -> int:
        """Adds each attempt to `undecided`. Returns the revision of the attempt that was acknowledged."""
        revision = 0

        def is_acknowledged() -> bool:
            nonlocal member, revision
            self.run.sleep(FENCE_DELAY_SECONDS)
            # A stalled member may still hold the earlier request, and a fence through another member would overtake it.
            if not member.is_serving:
                member = self.cluster.serving_member(self.generator)
            fence = self._next_fence()
            undecided.append([fence])
            with contextlib.suppress(RequestFailed):
                revision = member.client.write([fence]).revision
            return revision != 0

        self.run.require("a write succeeds", is_acknowledged)
        return revision

    def _record_observed(self, events: Sequence[Event], undecided: list[Sequence[Change]]) -> None:
        for revision, group in itertools.groupby(events, lambda event: event.revision):
            if self.model.is_recorded(revision):
                continue
            observed = list(group)
            changes = next((changes for changes in undecided if are_results_of(observed, changes)), None)
            if changes is None:
                raise Violation(f"revision {revision} has a write that nobody has sent: {observed[:3]}")
            undecided.remove(changes)
            self.record(revision, changes)


def batches(keys: Sequence[bytes], batch_keys: int) -> Iterator[Sequence[bytes]]:
    for start in range(0, len(keys), batch_keys):
        yield keys[start : start + batch_keys]


def are_results_of(events: Sequence[Event], changes: Sequence[Change]) -> bool:
    return len(events) == len(changes) and all(event.is_result_of(change) for event, change in zip(events, changes))
