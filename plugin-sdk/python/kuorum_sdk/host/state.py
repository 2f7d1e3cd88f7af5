"""The value that a plugin keeps between its calls. For compaction, quota and backup schedules; other calls trap."""

import json
from typing import Any

from .._plugin import Failure
from ._calls import connect

# The host's limit, from policy.wit.
BYTES_MAX = 16 << 10

_raw = connect(__name__)


def get() -> Any:
    """The state that an earlier call has set, or None."""
    return json.loads(_raw.get() or "null")


def set(value: object) -> None:
    """Adds the state for later calls to this call's result. None clears it."""
    text = json.dumps(value, allow_nan=False, ensure_ascii=False, separators=(",", ":"))
    size = len(text.encode())
    if size > BYTES_MAX:
        raise Failure(f"the new state is too large: it has {size} bytes, and the limit is {BYTES_MAX >> 10} KiB")
    if json.loads(text) != value:
        raise Failure("the new state would not come back as it is: use lists for tuples, and strings as keys")
    _raw.set(text)
