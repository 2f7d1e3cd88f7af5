"""The leases of an admission request's puts. Other calls trap. It needs feature level 7."""

from .._wit import S64
from ._calls import connect, host_call

_raw = connect(__name__)


@host_call()
def ttl_s(lease: S64) -> int | None:
    """The TTL with which the lease of a put was granted, in seconds. None for the id 0, and if there is no such lease."""
    ttl: int | None = _raw.ttl_s(lease)
    return ttl
