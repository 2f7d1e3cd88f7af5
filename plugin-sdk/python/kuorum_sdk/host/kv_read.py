"""Reads keys at the call's revision, within the prefixes that the operator grants."""

from dataclasses import dataclass

from .._wit import U32
from ._calls import Errors, connect, host_call

# The host returns no more in one call.
ROWS_MAX = 1000

ERRORS: Errors = {
    "denied": ("a key was read that is not granted, or in a call that may read none", None),
    "too-large": ("a read is larger than the host hands over", None),
    "budget": ("a call read more than its budget", None),
    "compacted": ("the revision of the call is compacted", 0),
}


@dataclass
class Kv:
    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int


_raw = connect(__name__)


@host_call(ERRORS)
def get(key: bytes) -> Kv | None:
    """In admission, the check is repeated if this key changes before the write is applied."""
    found: Kv | None = _raw.get(key)
    return found


@host_call(ERRORS)
def scan(prefix: bytes, *, limit: U32, after: bytes | None = None, keys_only: bool = False) -> list[Kv]:
    """Reads in key order. Denied in admission."""
    rows: list[Kv] = []
    while True:
        page = _raw.scan(prefix, rows[-1].key if rows else after, limit - len(rows), keys_only)
        rows += page
        if len(page) < ROWS_MAX or len(rows) >= limit:
            return rows
