"""Plans backups by rules. Each slot of a schedule gets one backup, and a missed one is made up once."""

from dataclasses import dataclass, field
from enum import Enum

from ..backup_schedule import Full, Incremental, Plan
from ._calls import connect, host_call


class Due(Enum):
    FULL = 0
    INCREMENTAL = 1
    NONE = 2


@dataclass
class Outcome:
    """The host's answer, which `plan` turns into a Plan. The defaults are for tests."""

    due: Due
    delete: list[str] = field(default_factory=list)
    next_call_in_ms: int = 60_000
    reason: str = ""


_raw = connect(__name__)


@host_call()
def plan(*, full: str, incremental: str = "", keep: str) -> Plan:
    """Plans for the input of the running `plan_backup` call. A wrong rule raises HostError.

    `full` is like "daily at 02:00 in Europe/Berlin", `incremental` like "hourly" or empty for none, and `keep` like
    "7 daily, 4 weekly, 12 monthly".
    """
    outcome: Outcome = _raw.plan(full, incremental, keep)
    actions: dict[Due, Full | Incremental | None] = {Due.FULL: Full(), Due.INCREMENTAL: Incremental(), Due.NONE: None}
    return Plan(
        action=actions[outcome.due],
        delete=outcome.delete,
        next_call_in_ms=outcome.next_call_in_ms,
        reason=outcome.reason,
    )
