"""Compaction: how much history may be discarded, and who defragments? The defaults of the input are for tests."""

from abc import ABC, abstractmethod
from dataclasses import dataclass, field

from ._plugin import Ctx, Plugin
from ._wit import S64, U32, U64


@dataclass
class Mark:
    revision: int
    at_ms: int


@dataclass
class LastRun:
    to: int
    at_ms: int
    took_ms: int
    freed_bytes: int


@dataclass
class MemberSpace:
    member: int
    leader: bool
    healthy: bool
    db_bytes: int
    in_use_bytes: int
    disk_free_bytes: int


@dataclass
class Input:
    ctx: Ctx = field(default_factory=Ctx)
    timeline: list[Mark] = field(default_factory=list)
    """Up to 1,024 marks, oldest first. Recent ones are a minute apart."""
    live_keys: int = 0
    versions: int = 0
    db_bytes: int = 0
    in_use_bytes: int = 0
    quota_bytes: int = 2 << 30
    """0 if there is no quota."""
    writes_per_s: int = 0
    slowest_watcher: int | None = None
    """The lowest revision that an unsynced watcher needs."""
    backup_floor: int | None = None
    """Always None, because backups need no history."""
    members: list[MemberSpace] = field(default_factory=list)
    p99_write_us: int = 0
    p99_fsync_us: int = 0
    last: LastRun | None = None


@dataclass(kw_only=True)
class Plan:
    compact_to: S64 | None = None
    defragment: list[U64] = field(default_factory=list)
    """Member ids. The host defragments one at a time, the leader last."""
    next_call_in_ms: U32
    reason: str


class Compaction(Plugin, ABC):
    @abstractmethod
    def plan_compaction(self, input: Input, /) -> Plan:
        """Plans what to compact and defragment now. The host enforces its own bounds on the plan."""
