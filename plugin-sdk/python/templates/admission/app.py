"""Refuses a value longer than the operator allows."""

from dataclasses import dataclass

from kuorum_sdk import U32, export
from kuorum_sdk.admission import Admission, Allow, Code, Deny, PutOp, Request, Verdict


@export
@dataclass
class Lengths(Admission):
    value_bytes_max: U32

    def check(self, request: Request) -> Verdict:
        for op in request.ops:
            if isinstance(op, PutOp) and op.value_bytes > self.value_bytes_max:
                return Deny(Code.INVALID_ARGUMENT, f"a value is longer than {self.value_bytes_max} bytes")
        return Allow()
