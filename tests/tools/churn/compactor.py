"""Compacts the store every few seconds, and lets the model forget old history."""

import collections
import contextlib
import threading
import time
from collections.abc import Iterator

from client import RequestFailed
from cluster import Cluster
from member import Member
from model import Model
from run import Run

PAUSES_SECONDS = (0.3, 1, 2, 6)
# The model keeps compacted history this long, because a slow read or a restored snapshot may still need it.
RETENTION_SECONDS = 900


class Compactor:
    def __init__(self, run: Run, model: Model, cluster: Cluster) -> None:
        self._run = run
        self._model = model
        self._cluster = cluster
        self._turn = threading.Lock()

    def keep_compacting(self) -> None:
        generator = self._run.generator("compactor")
        past: collections.deque[tuple[float, int]] = collections.deque()
        while not self._run.stopping.wait(generator.choice(PAUSES_SECONDS)):
            member = self._cluster.serving_member(generator)
            with self._turn:
                revision = self._model.explained_revision
                if generator.random() < 2 / 3:
                    revision = generator.randint(min(self._model.compacted_revision, revision), revision)
                self.compact(member, revision, is_physical=generator.random() < 0.5)

            past.append((time.monotonic(), self._model.compacted_revision))
            while past[0][0] < time.monotonic() - RETENTION_SECONDS:
                _, old_revision = past.popleft()
                self._model.forget_before(old_revision)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Holds the random compactions back. The caller can still compact."""
        with self._turn:
            yield

    def compact(self, member: Member, revision: int, *, is_physical: bool = True) -> bool:
        """Returns whether the compaction was acknowledged.

        The revision must be explained, because a writer needs the later history to find out an unknown outcome.
        """
        if not self._model.advance_compaction(revision):
            return False
        try:
            member.client.compact(revision, is_physical=is_physical)
        except RequestFailed:
            return False
        self._run.count("compactions")
        return True
