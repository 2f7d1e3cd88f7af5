"""Reads the values that an admission request omits."""

from .._wit import U32
from ._calls import connect, host_call

# The host returns no more in one call.
CHUNK_BYTES_MAX = 64 << 10

_raw = connect(__name__)


@host_call()
def read(op: U32, offset: U32 = 0, bytes_max: U32 = 0xFFFF_FFFF) -> bytes:
    """The value of `request.ops[op]`, by default all of it. It is empty if that is not a put."""
    chunks = []
    while bytes_max > 0 and (chunk := _raw.read(op, offset, min(bytes_max, CHUNK_BYTES_MAX))):
        chunks.append(chunk)
        offset += len(chunk)
        bytes_max -= len(chunk)
    return b"".join(chunks)
