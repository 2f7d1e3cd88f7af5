"""Keeps as many revisions as the operator asks for."""

from collections.abc import Iterator
from dataclasses import dataclass

from kuorum_sdk import S64, FieldError, export
from kuorum_sdk.compaction import Compaction, Input, Plan


@export
@dataclass
class Keep(Compaction):
    revisions: S64

    def validate(self) -> Iterator[FieldError]:
        if self.revisions < 1:
            yield FieldError("revisions", "must be at least 1")

    def plan_compaction(self, input: Input) -> Plan:
        to = input.ctx.revision - self.revisions
        return Plan(
            compact_to=to if to > input.ctx.compact_revision else None,
            next_call_in_ms=60_000,
            reason=f"{self.revisions} revisions are kept",
        )
