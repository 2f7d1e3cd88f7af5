"""Files in the directories that the operator grants by name, for backup targets. Paths are relative."""

from dataclasses import dataclass
from typing import Any, cast

from .._wit import U32, U64
from ._calls import Errors, connect, host_call

# The delay is long because an operator has to free space.
RETRY_MS = 60_000

ERRORS: Errors = {
    "denied": ("a path that no grant covers", None),
    "not-found": ("the file is not there", None),
    "exists": ("the file is there already", None),
    "no-space": ("no space left for the file", RETRY_MS),
    "too-large": ("a read or a write is larger than the host hands over", None),
    "io": ("the disk fails", RETRY_MS),
}


@dataclass
class Entry:
    path: str
    bytes: int
    modified_ms: int


_raw = connect(__name__)


class Writer:
    """A file that appears atomically at `commit`. Up to four may be open."""

    def __init__(self, resource: Any) -> None:
        self._resource = resource

    @host_call(ERRORS)
    def append(self, chunk: bytes) -> None:
        self._open_resource().append(chunk)

    @host_call(ERRORS)
    def commit(self) -> None:
        self._open_resource().commit()

    def close(self) -> None:
        """Discards the file, unless it was committed."""
        if self._resource is not None:
            self._resource.__exit__(None, None, None)
            self._resource = None

    def _open_resource(self) -> Any:
        if self._resource is None:
            raise ValueError("the writer is closed")
        return self._resource


@host_call(ERRORS)
def create(grant: str, path: str) -> Writer:
    """Fails if the file exists."""
    return Writer(_raw.create(grant, path))


@host_call(ERRORS)
def read(grant: str, path: str, offset: U64, bytes_max: U32) -> bytes:
    """Reads up to 1 MiB. The result is empty past the end of the file."""
    return cast(bytes, _raw.read(grant, path, offset, bytes_max))


@host_call(ERRORS)
def list_entries(grant: str, under: str) -> list[Entry]:
    """Lists the files whose path begins with `under`, in order."""
    return cast(list[Entry], _raw.list_entries(grant, under))


@host_call(ERRORS)
def remove(grant: str, path: str) -> None:
    _raw.remove(grant, path)
