"""Admission: may this write be proposed? The defaults of the inputs are for tests."""

from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from enum import Enum

from ._plugin import Ctx, Plugin


@dataclass
class PutOp:
    key: bytes
    value_bytes: int = 0
    """The length of the whole value."""
    value: bytes | None = None
    """As much as the manifest asks for, up to 8 KiB. `host.request_values` reads the rest."""
    lease: int = 0
    prev_kv: bool = False

    def touches(self, prefix: bytes) -> bool:
        """Whether the key has this prefix."""
        return self.key.startswith(prefix)


@dataclass
class DeleteOp:
    key: bytes
    range_end: bytes | None = None
    """None for a single key, and one zero byte for no end."""

    def touches(self, prefix: bytes) -> bool:
        """Whether the key, or any possible key of the range, has this prefix. This does not read the store."""
        if not self.range_end:
            return self.key.startswith(prefix)
        # Two ranges overlap if both contain the later of their starts.
        start = max(self.key, prefix)
        return start.startswith(prefix) and (self.range_end == b"\0" or start < self.range_end)


@dataclass
class LeaseGrantOp:
    id: int
    """0 if the server chooses."""
    ttl_s: int

    def touches(self, prefix: bytes) -> bool:
        """False, since a lease grant has no key."""
        return False


Op = PutOp | DeleteOp | LeaseGrantOp


@dataclass
class Space:
    """This member's usage. A quota of 0 is none."""

    db_bytes: int = 1
    in_use_bytes: int = 1
    quota_bytes: int = 2 << 30


@dataclass
class Request:
    ctx: Ctx = field(default_factory=Ctx)
    user: str | None = None
    roles: list[str] = field(default_factory=list)
    cert_cn: str | None = None
    peer: str = "127.0.0.1:2379"
    conditional: bool = False
    """Whether the operations come from a transaction with compares."""
    space: Space = field(default_factory=Space)
    ops: list[Op] = field(default_factory=list)
    """The operations that the manifest matches, from both branches of a transaction."""


class Code(Enum):
    PERMISSION_DENIED = 0
    INVALID_ARGUMENT = 1
    FAILED_PRECONDITION = 2
    RESOURCE_EXHAUSTED = 3


@dataclass
class Allow:
    """Lets the write pass."""


@dataclass
class Warn:
    """Lets the write pass, and logs the message."""

    message: str


@dataclass
class Deny:
    """Refuses the write. The client sees the code, and up to 1 KiB of the message."""

    code: Code
    message: str


Verdict = Allow | Warn | Deny


class Admission(Plugin, ABC):
    @abstractmethod
    def check(self, request: Request, /) -> Verdict:
        """Decides whether the write may be proposed."""
