"""The writers that send random requests during the whole run."""

import contextlib
from collections.abc import Sequence

from client import Compare, RequestFailed
from cluster import Cluster
from model import Change, Model
from run import Run, expect_equal, expect_same_items
from values import cold_value, mixed_value
from writer import TXN_OPS_MAX, Writer, batches

# Leaves room for the keys in a request of 1.5 MiB.
BATCH_BYTES_MAX = 1_200_000
# Two branches of five such values, and a compare with the largest value, fit into one request.
BRANCH_VALUE_BYTES_MAX = 100_000
# In some periods all writers send batches instead of puts, because the WAL stops its zero fill under large appends.
BURST_SECONDS = 7
BURST_CHANCE = 0.25


class HotWriter(Writer):
    """Changes a few keys often, with every kind of request and value."""

    def __init__(self, run: Run, model: Model, cluster: Cluster, name: str, key_count: int) -> None:
        super().__init__(run, model, cluster, name, key_count)
        # The model has only checksums. A compare and a put with ignore_value need the value itself.
        self._values: dict[bytes, bytes] = {}
        self._lease = 0

    def record(self, revision: int, changes: Sequence[Change]) -> None:
        super().record(revision, changes)
        for change in changes:
            self._values[change.key] = change.value or b""

    def keep_writing(self, requests_per_second: float) -> None:
        weights = {
            self._put: 55,
            self._put_same_value: 5,
            self._compare_and_write: 18,
            self._put_large_batch: 3,
            self._delete: 18,
            self._grant_or_revoke: 1,
        }
        while not self.run.stopping.wait(self.generator.uniform(0, 2 / requests_per_second)):
            request = self.generator.choices(list(weights), list(weights.values()))[0]
            request()
            # The store flushes its write buffer early when writes pause.
            if self.generator.random() < 0.002:
                self.run.sleep(1.5)

    def _choose_position(self) -> int:
        """Prefers the first keys, so that the store has both long and short histories."""
        return int(len(self.keys) * self.generator.random() ** 3)

    def _choose_key(self) -> bytes:
        return self.keys[self._choose_position()]

    def _put(self) -> None:
        period = self.run.elapsed_seconds() // BURST_SECONDS
        if self.run.generator(f"burst {period}").random() < BURST_CHANCE:
            self._put_batch(self.generator.randint(5, 40))
            return

        lease = self._lease if self.generator.random() < 0.1 else 0
        change = Change(self._choose_key(), mixed_value(self.generator), lease)
        previous = self.latest_versions([change.key])
        wants_previous = self.generator.random() < 0.3
        reply = self.send(lambda client: client.put(change, wants_previous=wants_previous), [change])
        if reply is not None and wants_previous:
            expect_same_items("the prev_kv of a put", reply.previous, previous)

    def _put_same_value(self) -> None:
        key = self._choose_key()
        if self.model.latest(key):
            self.send(lambda client: client.put_same_value(key), [Change(key, self._values[key])])

    def _put_large_batch(self) -> None:
        self._put_batch(self.generator.randint(10, 100))

    def _put_batch(self, key_count: int) -> None:
        keys = sorted({self._choose_key() for _ in range(key_count)})
        self.write([Change(key, mixed_value(self.generator)[: BATCH_BYTES_MAX // len(keys)]) for key in keys])

    def _compare_and_write(self) -> None:
        key = self._choose_key()
        previous = self.latest_versions([key])
        compare = self._matching_compare(key)
        is_met = self.generator.random() < 0.7
        if not is_met:
            compare = compare._replace(operand=slightly_changed(compare.operand))
        # A compare of the value fails for a missing key, whatever the operand is.
        if compare.field == "value" and not previous:
            is_met = False

        success, failure = self._choose_branch(key), self._choose_branch(key)
        taken = success if is_met else failure
        changes = [change for change in taken if change.value is not None or self.model.latest(change.key)]
        reply = self.send(lambda client: client.write_if(compare, success, failure), changes)
        if reply is not None:
            expect_equal(f"the outcome of a compare of the {compare.field} of {key!r}", reply.has_succeeded, is_met)
            expect_same_items("a read in a txn", reply.previous, previous)

    def _matching_compare(self, key: bytes) -> Compare:
        latest = self.model.latest(key)
        compares = [
            Compare(key, "value", self._values.get(key, b"")),
            Compare(key, "mod_revision", latest.mod_revision if latest else 0),
            Compare(key, "version", latest.version if latest else 0),
        ]
        return self.generator.choice(compares)

    def _choose_branch(self, compared_key: bytes) -> list[Change]:
        other_keys = [self._choose_key() for _ in range(self.generator.randint(0, 4))]
        changes = []
        for key in sorted({compared_key, *other_keys}):
            is_put = self.generator.random() < 0.75
            changes.append(Change(key, mixed_value(self.generator)[:BRANCH_VALUE_BYTES_MAX] if is_put else None))
        return changes

    def _delete(self) -> None:
        delete_some(self, self._choose_position())

    def _grant_or_revoke(self) -> None:
        lease = self._lease
        if lease == 0:
            with contextlib.suppress(RequestFailed):
                self._lease = self.cluster.serving_member(self.generator).client.grant_lease()
            return

        self._lease = 0
        changes = [Change(version.key, None) for version in self.latest_versions(self.keys) if version.lease == lease]
        self.send(lambda client: client.revoke_lease(lease), changes)


class ColdWriter(Writer):
    """Has many keys that seldom change, so that the LSM tree has several levels and old value files stay in use."""

    def fill(self) -> None:
        shuffled_keys = self.generator.sample(self.keys, len(self.keys))
        for keys in batches(shuffled_keys, TXN_OPS_MAX):
            self.write_until_acknowledged(self._puts(keys))

    def keep_writing(self) -> None:
        while not self.run.stopping.wait(self.generator.uniform(0, 2)):
            if self.generator.random() < 0.9:
                self.write(self._puts(self.generator.sample(self.keys, min(20, len(self.keys)))))
            else:
                delete_some(self, self.generator.randrange(len(self.keys)))

    def _puts(self, keys: Sequence[bytes]) -> list[Change]:
        return [Change(key, cold_value(self.generator)) for key in keys]


def delete_some(writer: Writer, position: int) -> None:
    key_count = 1 if writer.generator.random() < 0.8 else writer.generator.randint(2, 90)
    writer.delete(writer.keys[position : position + key_count], wants_previous=True)


def slightly_changed(operand: bytes | int) -> bytes | int:
    """Changes only the last bit of a value, so that a compare must read all of it."""
    if isinstance(operand, int):
        return operand + 1
    return operand[:-1] + bytes([operand[-1] ^ 1]) if operand else b"a"
