"""The history that the store must have, built from the writes that it has acknowledged.

Each key has one writer, which sends one request at a time. So the changes of a key arrive here in order, although the
revisions of different writers do not. A revision is *explained* once it and all earlier revisions are recorded.
"""

import bisect
import threading
import time
import zlib
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from run import HANG_SECONDS, Run, Violation


class KeyRange(NamedTuple):
    """As in etcd's API, `end` is excluded, and an empty `end` selects only the key `start`."""

    start: bytes
    end: bytes = b""

    @staticmethod
    def spanning(keys: Sequence[bytes]) -> "KeyRange":
        return KeyRange(keys[0], keys[-1] + b"\0")


class Change(NamedTuple):
    """A put, or a delete if the value is None."""

    key: bytes
    value: bytes | None
    lease: int = 0


class Version(NamedTuple):
    """A version of a key. A length and a checksum stand for its value, so that a large store fits into memory."""

    key: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int
    value_bytes: int
    checksum: int


class Event(NamedTuple):
    revision: int
    key: bytes
    # None for a delete.
    current: Version | None
    previous: Version | None

    def is_result_of(self, change: Change) -> bool:
        if self.key != change.key:
            return False
        if self.current is None or change.value is None:
            return self.current is None and change.value is None
        expected = (change.lease, len(change.value), zlib.crc32(change.value))
        return (self.current.lease, self.current.value_bytes, self.current.checksum) == expected


class Model:
    def __init__(self, run: Run) -> None:
        # An empty store has revision 1.
        self.explained_revision = 1
        self.acknowledged_revision = 1
        # The highest compaction that was requested. No member has compacted beyond it.
        self.compacted_revision = 0
        self._run = run
        self._keys: list[bytes] = []
        # Readers use these two without the lock. So a list only grows, or is replaced as a whole.
        self._events_by_key: dict[bytes, list[Event]] = {}
        self._events_by_revision: dict[int, list[Event]] = {}
        self._oldest_revision = 2
        self._recorded = threading.Condition()

    def add_keys(self, keys: Iterable[bytes]) -> None:
        """Announces the keys that a writer may write, before any thread starts."""
        self._keys = sorted([*self._keys, *keys])

    def record(self, revision: int, changes: Sequence[Change]) -> None:
        with self._recorded:
            self.expect_unused(revision)
            events = [self._event_of(revision, change) for change in changes]
            for event in events:
                self._events_by_key.setdefault(event.key, []).append(event)
            self._events_by_revision[revision] = events

            self.acknowledged_revision = max(self.acknowledged_revision, revision)
            while self.explained_revision + 1 in self._events_by_revision:
                self.explained_revision += 1
            self._recorded.notify_all()

    def is_recorded(self, revision: int) -> bool:
        return revision <= self.explained_revision or revision in self._events_by_revision

    def expect_unused(self, revision: int) -> None:
        if self.is_recorded(revision):
            raise Violation(f"revision {revision} was given to two writes, so an acknowledged write is lost")

    def latest(self, key: bytes) -> Version | None:
        """Only the key's writer may rely on this, because another thread may see it before a write is recorded."""
        events = self._events_by_key.get(key)
        return events[-1].current if events else None

    def versions_at(self, keys: KeyRange, revision: int) -> list[Version]:
        self.await_explained(revision)
        versions = []
        for key in self._keys_in(keys):
            for event in reversed(self._events_by_key.get(key, ())):
                if event.revision <= revision:
                    if event.current is not None:
                        versions.append(event.current)
                    break
        return versions

    def events_between(self, keys: KeyRange, first_revision: int, last_revision: int) -> list[Event]:
        self.await_explained(last_revision)
        return [
            event
            for revision in range(first_revision, last_revision + 1)
            for event in self._events_by_revision[revision]
            if keys.start <= event.key < keys.end
        ]

    def await_explained(self, revision: int) -> None:
        """A reader may see a revision before its writer has the reply, or has found out the outcome after a crash."""
        deadline = time.monotonic() + HANG_SECONDS
        with self._recorded:
            while not self._recorded.wait_for(lambda: self.explained_revision >= revision, timeout=1):
                self._run.abort_if_failed()
                if time.monotonic() > deadline:
                    raise Violation(f"no write explains revision {self.explained_revision + 1}")

    def advance_compaction(self, revision: int) -> bool:
        """Announces a compaction before it is requested. Returns false if an earlier one covers it."""
        with self._recorded:
            if revision <= self.compacted_revision:
                return False
            self.compacted_revision = revision
            return True

    def forget_before(self, revision: int) -> None:
        """Frees the history that no read at or after `revision` needs."""
        with self._recorded:
            while self._oldest_revision < revision:
                for event in self._events_by_revision.pop(self._oldest_revision):
                    events = self._events_by_key[event.key]
                    self._events_by_key[event.key] = events[events.index(event) :]
                self._oldest_revision += 1

    def _event_of(self, revision: int, change: Change) -> Event:
        previous = self.latest(change.key)
        if change.value is None:
            return Event(revision, change.key, None, previous)
        current = Version(
            key=change.key,
            create_revision=previous.create_revision if previous else revision,
            mod_revision=revision,
            version=previous.version + 1 if previous else 1,
            lease=change.lease,
            value_bytes=len(change.value),
            checksum=zlib.crc32(change.value),
        )
        return Event(revision, change.key, current, previous)

    def _keys_in(self, keys: KeyRange) -> list[bytes]:
        if not keys.end:
            return [keys.start]
        return self._keys[bisect.bisect_left(self._keys, keys.start) : bisect.bisect_left(self._keys, keys.end)]
