"""The cluster with its model and all its clients. Faults and checks act on this."""

import functools
import threading
from typing import NamedTuple

from cluster import Cluster
from compactor import Compactor
from model import Change, Model
from readers import Readers
from run import Run
from traffic import ColdWriter, HotWriter
from values import BULK_VALUE_BYTES
from writer import Writer, batches

# The prefix of each hot writer, and its number of keys. All other prefixes sort between "b" and "y", so that every
# flush of the write buffer overlaps their tables.
HOT_WRITERS = {"a": 40, "b": 300, "y": 300, "z": 1500}
READER_COUNT = 2
WRITES_PER_READ = 3

# The values of the two writers that arrange a postponed copy. Sixteen of them fit into a request.
BLOB_BYTES = 64 << 10
BLOBS_PER_TXN = 16
# A copy is postponed only while value files hold more live bytes than garbage. These 16 MiB are never changed.
PERMANENT_BLOBS = 256
REWRITTEN_BLOBS = 48


class Load(NamedTuple):
    writes_per_second: float
    cold_keys: int
    bulk_bytes: int


class Workload:
    def __init__(self, run: Run, cluster: Cluster, load: Load) -> None:
        self.run = run
        self.cluster = cluster
        # For the choices of faults and checks, which all run on the main thread.
        self.generator = run.generator("faults")
        self.model = Model(run)
        self.compactor = Compactor(run, self.model, cluster)

        new_writer = functools.partial(Writer, run, self.model, cluster)
        # These two write only when a fault tells them to.
        self.bulk_writer = new_writer("large", load.bulk_bytes // BULK_VALUE_BYTES)
        self.blob_writer = new_writer("rewritten", REWRITTEN_BLOBS)
        self._permanent_writer = new_writer("permanent", PERMANENT_BLOBS)
        self._cold_writer = ColdWriter(run, self.model, cluster, "cold", load.cold_keys)
        self._hot_writers = [HotWriter(run, self.model, cluster, *writer) for writer in HOT_WRITERS.items()]

        writers = [*self._hot_writers, self._cold_writer, self.bulk_writer, self.blob_writer, self._permanent_writer]
        self.readers = Readers(run, self.model, cluster, writers)
        self._writes_per_second = load.writes_per_second
        self._threads: list[threading.Thread] = []

    def start(self) -> None:
        write_blobs(self._permanent_writer)
        self._cold_writer.fill()

        tasks = [self._cold_writer.keep_writing, self.readers.keep_watching, self.compactor.keep_compacting]
        for writer in self._hot_writers:
            tasks.append(functools.partial(writer.keep_writing, self._writes_per_second / len(HOT_WRITERS)))
        reads_per_second = self._writes_per_second / WRITES_PER_READ / READER_COUNT
        for number in range(READER_COUNT):
            tasks.append(functools.partial(self.readers.keep_reading, f"reader {number}", reads_per_second))
        self._threads = [self.run.spawn(task) for task in tasks]

    def stop(self) -> None:
        """On return, the outcome of every write is known."""
        self.run.stopping.set()
        for thread in self._threads:
            self.run.join(thread)

    def settled_revision(self) -> int:
        """Returns an explained revision that includes every write that is acknowledged by now."""
        revision = self.model.acknowledged_revision
        self.model.await_explained(revision)
        return revision


def write_blobs(writer: Writer) -> None:
    """Gives each key of the writer a new value that goes into a value file and does not compress."""
    for keys in batches(writer.keys, BLOBS_PER_TXN):
        writer.write_until_acknowledged([Change(key, writer.generator.randbytes(BLOB_BYTES)) for key in keys])
