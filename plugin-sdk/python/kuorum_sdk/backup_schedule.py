"""Backup schedule: is a backup due, and which may be deleted? The defaults of the input are for tests."""

from abc import ABC, abstractmethod
from dataclasses import dataclass, field

from ._plugin import Ctx, Plugin
from ._wit import U32


@dataclass
class Backup:
    id: str
    base: str | None = None
    """None for a full backup."""
    revision: int = 1
    taken_ms: int = 0
    bytes: int = 0
    verified: bool = True


@dataclass
class Input:
    ctx: Ctx = field(default_factory=Ctx)
    db_bytes: int = 0
    writes_since_last: int = 0
    existing: list[Backup] = field(default_factory=list)
    """By id, with increments. The one that ends a chain is dated after the next full backup."""


@dataclass
class Full:
    """Backs up the whole store."""


@dataclass
class Incremental:
    """Backs up the changes since the last backup."""

    base: str = ""
    """May be empty: the host chooses the base."""


@dataclass(kw_only=True)
class Plan:
    action: Full | Incremental | None = None
    delete: list[str] = field(default_factory=list)
    """Backup ids. The host never deletes the newest verified backup."""
    next_call_in_ms: U32
    reason: str


class BackupSchedule(Plugin, ABC):
    @abstractmethod
    def plan_backup(self, input: Input, /) -> Plan:
        """Plans what to back up and what to delete now. `host.backup_rules.plan` does both by rules."""
