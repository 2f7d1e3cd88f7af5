"""Local time, by the IANA database in the member's binary. A wrong zone or window raises HostError."""

from dataclasses import dataclass
from typing import cast

from .._wit import U64
from ._calls import connect, host_call


@dataclass
class LocalTime:
    year: int
    month: int
    day: int
    hour: int
    minute: int
    second: int
    weekday: int
    """1 is Monday and 7 is Sunday, as with `datetime.isoweekday`."""
    offset_s: int
    """Ahead of UTC."""


_raw = connect(__name__)


@host_call()
def local(zone: str, at_ms: U64) -> LocalTime:
    """The time in a zone such as "Europe/Berlin"."""
    return cast(LocalTime, _raw.local(zone, at_ms))


@host_call()
def within(window: str, at_ms: U64) -> bool:
    """Whether the time is in a window such as "Mon-Fri 08:00-18:00 in Europe/Berlin"."""
    return cast(bool, _raw.within(window, at_ms))
