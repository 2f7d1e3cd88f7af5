"""Notices, which the host posts to the granted webhook. For compaction, quota and backup schedules; other calls trap."""

from enum import Enum

from ._calls import connect, host_call


class Severity(Enum):
    INFO = 0
    WARNING = 1
    CRITICAL = 2


_raw = connect(__name__)


@host_call()
def raise_(name: str, severity: Severity, text: str) -> None:
    """Adds a notice to this call's result. It ends with the first successful call that does not raise it.

    A name has 1 to 63 letters, digits, dashes or underscores, and a call may raise 16 names. The text is cut at 1 KiB.
    """
    _raw.raise_(name, severity, text)
