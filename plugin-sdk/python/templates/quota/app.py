"""Raises the NOSPACE alarm when a member's database is as full as the operator allows."""

from collections.abc import Iterator
from dataclasses import dataclass

from kuorum_sdk import U64, FieldError, export
from kuorum_sdk.quota import Alarm, Decision, Input, Quota


@export
@dataclass
class Full(Quota):
    percent: U64

    def validate(self) -> Iterator[FieldError]:
        if not 1 <= self.percent <= 100:
            yield FieldError("percent", "must be from 1 to 100")

    def evaluate(self, input: Input) -> Decision:
        fullest = max((member.db_bytes for member in input.members), default=0)
        # A quota of 0 is none.
        is_full = input.quota_bytes > 0 and fullest * 100 >= input.quota_bytes * self.percent
        return Decision(
            alarm=Alarm.NOSPACE if is_full else Alarm.NONE,
            next_call_in_ms=10_000,
            reason=f"the fullest member has {fullest} bytes",
        )
