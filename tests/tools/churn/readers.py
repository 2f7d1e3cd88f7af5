"""Reads and watches, which are compared with the model."""

import contextlib
import dataclasses
import random
from collections.abc import Sequence

from client import Client, Compacted, Query, RequestFailed
from cluster import Cluster
from model import Event, KeyRange, Model, Version
from run import Run, Violation, expect_equal, expect_same_items
from writer import Writer

READ_KEYS_MAX = 120
# A watch of all keys of the large store would take most of the checker's CPU time.
WATCHED_KEYS_MAX = 25_000
STORE_PAGE_KEYS = 4000


class Readers:
    def __init__(self, run: Run, model: Model, cluster: Cluster, writers: Sequence[Writer]) -> None:
        self._run = run
        self._model = model
        self._cluster = cluster
        self._writers = writers

    def keep_reading(self, name: str, reads_per_second: float) -> None:
        generator = self._run.generator(name)
        while not self._run.stopping.wait(1 / reads_per_second):
            client = self._cluster.serving_member(generator).client
            with contextlib.suppress(RequestFailed):
                self.compare(client, self._choose_query(generator), self._model.acknowledged_revision)

    def keep_watching(self) -> None:
        generator = self._run.generator("watcher")
        while not self._run.stopping.wait(0.5):
            client = self._cluster.serving_member(generator).client
            writer = generator.choice(self._writers)
            keys = writer.key_range
            if len(writer.keys) > WATCHED_KEYS_MAX:
                keys = choose_range(generator, writer, WATCHED_KEYS_MAX)
            # The first write has revision 2.
            revision = max(2, self._choose_old_revision(generator))
            with contextlib.suppress(RequestFailed):
                self._compare_watch(client, keys, revision, generator.uniform(1, 5))

    def compare_store(self, client: Client, revision: int) -> None:
        """Compares every key. Raises `Compacted` if a compaction overtakes it."""
        self.compare(client, Query(KeyRange(b"\0", b"\xff"), revision, STORE_PAGE_KEYS), revision)
        self._run.count("whole stores compared")

    def compare(self, client: Client, query: Query, revision_min: int) -> None:
        """Reads all pages of a range. A linearizable read must find the store at `revision_min` or later."""
        expected: list[Version] | None = None
        while True:
            try:
                page = client.read(query)
            except Compacted:
                self._expect_compacted(client, query.revision)
                raise
            if not query.is_serializable and page.store_revision < revision_min:
                raise Violation(
                    f"{client.name} answers at revision {page.store_revision}, after {revision_min} was acknowledged"
                )

            query = dataclasses.replace(query, revision=query.revision or page.store_revision)
            if expected is None:
                expected = self._model.versions_at(query.keys, query.revision)
            what = f"{query} on {client.name}"
            expect_same_items(
                what, visible_part(query, page.versions), visible_part(query, first_page(query, expected))
            )
            expect_equal(f"the count of {what}", page.key_count, len(expected))
            self._run.count("reads")
            self._run.count("versions compared", len(page.versions))
            if query.content == "count":
                return

            del expected[: len(page.versions)]
            expect_equal(f"the field `more` of {what}", page.has_more, bool(expected))
            if not page.has_more:
                return
            query = dataclasses.replace(query, keys=KeyRange(page.versions[-1].key + b"\0", query.keys.end))

    def _choose_query(self, generator: random.Random) -> Query:
        writer = generator.choice(self._writers)
        keys = choose_range(generator, writer, READ_KEYS_MAX)
        if generator.random() < 0.4:
            keys = KeyRange(keys.start)

        query = Query(keys)
        if generator.random() < 0.15:
            query = generator.choice([Query(keys, content="keys"), Query(keys, content="count")])
        if generator.random() < 0.15:
            return dataclasses.replace(query, is_serializable=True)
        revision = self._choose_old_revision(generator) if generator.random() < 0.6 else 0
        return dataclasses.replace(query, revision=revision, limit=generator.choice([0, 0, 7, 40]))

    def _choose_old_revision(self, generator: random.Random) -> int:
        """Half of them are the compacted revision, whose versions are the closest to being garbage."""
        oldest = max(1, self._model.compacted_revision)
        return generator.choice([oldest, generator.randint(oldest, self._model.explained_revision)])

    def _expect_compacted(self, client: Client, revision: int) -> None:
        compacted = self._model.compacted_revision
        if revision == 0 or revision >= compacted:
            raise Violation(f"{client.name} refuses revision {revision} as compacted, but only {compacted} is")

    def _compare_watch(self, client: Client, keys: KeyRange, next_revision: int, seconds: float) -> None:
        try:
            for events in client.watch(keys, next_revision, seconds):
                expected = self._model.events_between(keys, next_revision, events[-1].revision)
                self._drop_compacted_previous(events, expected)
                expect_same_items(f"the events of {keys} on {client.name} from {next_revision}", events, expected)
                self._run.count("events compared", len(events))
                next_revision = events[-1].revision + 1
        except Compacted:
            self._expect_compacted(client, next_revision)

    def _drop_compacted_previous(self, events: Sequence[Event], expected: list[Event]) -> None:
        """An event may lack its prev_kv if a compaction has removed that version."""
        for position, event in enumerate(events[: len(expected)]):
            if event.previous is None and event.revision <= self._model.compacted_revision:
                expected[position] = expected[position]._replace(previous=None)


def choose_range(generator: random.Random, writer: Writer, keys_max: int) -> KeyRange:
    """Prefers a writer's first keys, because those change most often."""
    start = int(len(writer.keys) * generator.random() ** 2)
    return KeyRange.spanning(writer.keys[start : start + generator.randint(1, keys_max)])


def first_page(query: Query, versions: list[Version]) -> list[Version]:
    return [] if query.content == "count" else versions[: query.limit or None]


def visible_part(query: Query, versions: list[Version]) -> list[Version]:
    """A read of keys is answered from the index, which knows neither values nor leases."""
    if query.content != "keys":
        return versions
    return [version._replace(lease=0, value_bytes=0, checksum=0) for version in versions]
