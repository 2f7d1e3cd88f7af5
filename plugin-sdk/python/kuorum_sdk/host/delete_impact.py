"""Counts what the deletes of an admission request would remove.

Pass the limits that the plugin enforces. If the impact grows past them before the write is applied, the check is
repeated.
"""

from dataclasses import dataclass
from typing import cast

from .._wit import U32, U64
from ._calls import connect, host_call

UNLIMITED = (1 << 64) - 1


@dataclass
class Impact:
    keys: U64
    bytes: U64
    """Of the keys and their current values."""


_raw = connect(__name__)


@host_call()
def of(op: U32, limit: Impact) -> Impact:
    """The impact of `request.ops[op]`. It is zero if that is not a delete."""
    return cast(Impact, _raw.of(op, limit))


@host_call()
def of_all(limit: Impact) -> Impact:
    """The impact of all deletes together. A key counts once."""
    return cast(Impact, _raw.of_all(limit))
