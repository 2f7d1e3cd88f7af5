"""Quota: is space running out, and how much may each prefix hold? The defaults of the input are for tests."""

import builtins
from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from enum import Enum

from ._plugin import Ctx, Plugin
from ._wit import U32, U64


@dataclass
class MemberUsage:
    member: int
    db_bytes: int
    in_use_bytes: int
    disk_free_bytes: int


@dataclass
class PrefixUsage:
    prefix: builtins.bytes
    keys: int
    bytes: int


class Alarm(Enum):
    """Only NOSPACE is visible as an etcd alarm."""

    NONE = 0
    WARN = 1
    NOSPACE = 2


@dataclass
class Input:
    ctx: Ctx = field(default_factory=Ctx)
    quota_bytes: int = 2 << 30
    """0 if there is no quota."""
    members: list[MemberUsage] = field(default_factory=list)
    prefixes: list[PrefixUsage] = field(default_factory=list)
    """The prefixes that the manifest names."""
    growth_bytes_per_s: int = 0
    raised: Alarm = Alarm.NONE

    def quota_share(self, fraction: float) -> int | None:
        """The bytes of a share of the quota, such as 0.8. None if there is no quota."""
        if not 0 <= fraction <= 1:
            raise ValueError("a share of the quota is a fraction from 0 to 1, such as 0.8")
        return round(self.quota_bytes * fraction) if self.quota_bytes else None


@dataclass
class PrefixLimit:
    prefix: bytes
    max_keys: U64 | None = None
    max_bytes: U64 | None = None


@dataclass(kw_only=True)
class Decision:
    alarm: Alarm = Alarm.NONE
    limits: list[PrefixLimit] = field(default_factory=list)
    """Up to 256 limits, which replace the previous ones."""
    next_call_in_ms: U32
    reason: str


class Quota(Plugin, ABC):
    @abstractmethod
    def evaluate(self, input: Input, /) -> Decision:
        """Decides which alarm and which limits apply from now on."""
