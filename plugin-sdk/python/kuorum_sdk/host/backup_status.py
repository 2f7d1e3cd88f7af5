"""The cluster's backups, as this member knew them some seconds ago. For admission and compaction; other calls trap."""

from dataclasses import dataclass

from ._calls import connect


@dataclass
class VerifiedBackup:
    revision: int
    taken_ms: int
    age_ms: int


_raw = connect(__name__)


def last_verified() -> VerifiedBackup | None:
    """The newest backup that a member has restored and compared with its store."""
    backup: VerifiedBackup | None = _raw.last_verified()
    return backup
