"""Backup target: where backups are stored. For storage that holds blobs by name, derive from `blobs.Blobs`.

A backup may be far larger than the plugin's memory, so never collect its chunks.
"""

import builtins
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Protocol

from ._plugin import Plugin
from ._wit import S64, U64


@dataclass
class Meta:
    id: str
    base: str | None = None
    revision: S64 = 0
    raft_index: U64 = 0
    cluster: U64 = 0
    size_hint_bytes: U64 = 0
    format: str = ""


@dataclass
class Stored:
    id: str
    bytes: U64
    sha256: builtins.bytes
    location: str


@dataclass
class Object:
    meta: Meta
    bytes: U64
    complete: bool


class Upload(Protocol):
    def write(self, offset: int, chunk: bytes, /) -> None:
        """Writes up to 1 MiB. Chunks arrive in order."""

    def finish(self, sha256: bytes, /) -> Stored:
        """Makes the backup durable. On an error, remove the partial upload here: `abort` does not follow."""

    def abort(self) -> None:
        """Removes the partial upload."""


class Download(Protocol):
    def read(self, offset: int, bytes_max: int, /) -> bytes:
        """The result is empty at the end of the backup."""


class BackupTarget(Plugin, ABC):
    @abstractmethod
    def begin(self, meta: Meta, /) -> Upload:
        """Starts the upload of a backup."""

    @abstractmethod
    def list_objects(self) -> list[Object]:
        """Lists all stored backups."""

    @abstractmethod
    def open(self, id: str, /) -> Download:
        """Starts the download of a backup."""

    @abstractmethod
    def remove(self, id: str, /) -> None:
        """Deletes a backup. It is no error if there is none."""
