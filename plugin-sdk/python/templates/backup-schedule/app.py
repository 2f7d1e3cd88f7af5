"""Takes a full backup every so many hours, and keeps the newest ones."""

from dataclasses import dataclass

from kuorum_sdk import U32, U64, export
from kuorum_sdk.backup_schedule import BackupSchedule, Full, Input, Plan


@export
@dataclass
class Every(BackupSchedule):
    hours: U64
    keep: U32

    def plan_backup(self, input: Input) -> Plan:
        existing = sorted(input.existing, key=lambda backup: backup.taken_ms, reverse=True)
        is_due = not existing or existing[0].taken_ms + self.hours * 3_600_000 <= input.ctx.now_ms
        return Plan(
            action=Full() if is_due else None,
            delete=[backup.id for backup in existing[self.keep :]],
            next_call_in_ms=60_000,
            reason=f"one every {self.hours} hours",
        )
