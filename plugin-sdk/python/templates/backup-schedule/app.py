"""Takes a full backup each day at 02:00, and keeps the last seven days."""

from dataclasses import dataclass

from kuorum_sdk import export
from kuorum_sdk.backup_schedule import BackupSchedule, Input, Plan
from kuorum_sdk.host import backup_rules


@export
@dataclass
class Schedule(BackupSchedule):
    full: str = "daily at 02:00 in UTC"
    keep: str = "7 daily"

    def plan_backup(self, input: Input) -> Plan:
        return backup_rules.plan(full=self.full, keep=self.keep)
