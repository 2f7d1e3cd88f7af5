"""A backup schedule with hourly increments, which raises a notice of each severity while there is no backup.

It appends the members to its state.
"""

from dataclasses import dataclass

from kuorum_sdk import export
from kuorum_sdk.backup_schedule import BackupSchedule, Input, Plan
from kuorum_sdk.host import backup_rules, membership, notices, state


@export
@dataclass
class Probe(BackupSchedule):
    full: str
    keep: str

    def plan_backup(self, input: Input) -> Plan:
        if not input.existing:
            notices.raise_("a", notices.Severity.INFO, "first")
            notices.raise_("b", notices.Severity.WARNING, "second")
            notices.raise_("c", notices.Severity.CRITICAL, "third")
        seen = state.get() or []
        for member in membership.members():
            seen.append(f"{member.id} {member.name} {str(member.learner).lower()} {member.build}")
        state.set(seen)
        return backup_rules.plan(full=self.full, incremental="hourly", keep=self.keep)
