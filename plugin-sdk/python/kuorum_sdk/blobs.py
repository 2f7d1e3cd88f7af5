"""Stores each backup as a blob whose name encodes its metadata, exactly as the Rust SDK does.

<id>@<revision>@<raft index>@<cluster, hexadecimal>@<format>@<base, empty for a full backup>
"""

import re
from abc import abstractmethod
from dataclasses import dataclass
from typing import Protocol
from urllib.parse import unquote

from ._plugin import Failure
from .backup_target import BackupTarget, Download, Meta, Object, Stored, Upload

_RESERVED = re.compile(r"[^A-Za-z0-9_.-]+")


class BlobWriter(Protocol):
    def append(self, chunk: bytes, /) -> None:
        """Appends up to 1 MiB."""

    def commit(self) -> None:
        """Makes the blob durable and visible."""

    def close(self) -> None:
        """Releases the writer. A blob that was not committed leaves nothing behind."""


class Blobs(BackupTarget):
    """A backup target over a directory or an object store. It ignores blobs whose names are not those of backups."""

    @abstractmethod
    def create(self, name: str, /) -> BlobWriter:
        """Creates a blob, and fails if it exists."""

    @abstractmethod
    def sizes(self, prefix: str, /) -> dict[str, int]:
        """The names and sizes in bytes of the committed blobs whose names begin with `prefix`. Others are ignored."""

    @abstractmethod
    def get(self, name: str, offset: int, bytes_max: int, /) -> bytes:
        """The result is empty at the end of the blob."""

    @abstractmethod
    def delete(self, name: str, /) -> None:
        """Deletes a blob that `sizes` has listed."""

    def begin(self, meta: Meta, /) -> Upload:
        return _Upload(meta, self.create(_name_of(meta)))

    def list_objects(self) -> list[Object]:
        sizes = self.sizes("").items()
        return [Object(meta, size, complete=True) for name, size in sizes if (meta := _meta_of(name, size))]

    def open(self, id: str, /) -> Download:
        names = self._names_of(id)
        if not names:
            raise Failure(f"no backup {id}")
        return _Download(self, names[-1])

    def remove(self, id: str, /) -> None:
        for name in self._names_of(id):
            self.delete(name)

    def _names_of(self, id: str) -> list[str]:
        """The blobs of a backup. A storage may ignore the prefix, and list much more."""
        return [name for name in self.sizes(f"{_escape(id)}@") if (meta := _meta_of(name, 0)) and meta.id == id]


@dataclass
class _Upload:
    meta: Meta
    writer: BlobWriter
    written_bytes: int = 0

    def write(self, offset: int, chunk: bytes) -> None:
        if offset != self.written_bytes:
            raise ValueError(f"a piece begins at {offset}, and not at {self.written_bytes}")
        self.writer.append(chunk)
        self.written_bytes += len(chunk)

    def finish(self, sha256: bytes) -> Stored:
        try:
            self.writer.commit()
        finally:
            self.writer.close()
        return Stored(self.meta.id, self.written_bytes, sha256, _name_of(self.meta))

    def abort(self) -> None:
        self.writer.close()


@dataclass
class _Download:
    blobs: Blobs
    name: str

    def read(self, offset: int, bytes_max: int) -> bytes:
        return self.blobs.get(self.name, offset, bytes_max)


def _name_of(meta: Meta) -> str:
    numbers = f"{meta.revision}@{meta.raft_index}@{meta.cluster:x}"
    return f"{_escape(meta.id)}@{numbers}@{_escape(meta.format)}@{_escape(meta.base or '')}"


def _meta_of(name: str, size: int) -> Meta | None:
    try:
        id, revision, raft_index, cluster, format, base = map(unquote, name.split("@"))
        meta = Meta(id, base or None, int(revision), int(raft_index), int(cluster, 16), size, format)
    except ValueError:
        return None
    fits = -(2**63) <= meta.revision < 2**63 and 0 <= meta.raft_index < 2**64 and 0 <= meta.cluster < 2**64
    # Numbers and bytes can be written in several ways, but a backup has only one name.
    return meta if fits and _name_of(meta) == name else None


def _escape(text: str) -> str:
    return _RESERVED.sub(lambda found: "%" + found[0].encode().hex("%"), text)
