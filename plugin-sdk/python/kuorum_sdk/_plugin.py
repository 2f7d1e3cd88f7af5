"""What all plugin kinds share: the base class, the call's context and failures."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import TypeVar


@dataclass
class Ctx:
    """The time and the cluster's state at a call. The defaults are for tests."""

    now_ms: int = 1_700_000_000_000
    seed: int = 0
    revision: int = 1
    compact_revision: int = -1
    raft_term: int = 1
    raft_index: int = 1
    member: int = 1
    leader: bool = True
    policy_epoch: int = 1
    deadline_ms: int = 1000


class Failure(Exception):
    """An expected failure, which does not count towards quarantine. It is permanent without `retry_in_ms`."""

    def __init__(self, message: str, *, retry_in_ms: int | None = None) -> None:
        super().__init__(message)
        self.retry_in_ms = retry_in_ms


@dataclass
class FieldError:
    """A mistake in the configuration. `path` is like `limits[2].prefix`, or `.` for the whole."""

    path: str
    message: str


@dataclass
class Plugin:
    """A dataclass whose fields are the operator's configuration. Derive from one or more of its kinds.

    A member may run several instances, and drop one between two calls. Keep only hints in it, such as a cache.
    """

    def validate(self) -> Iterable[FieldError]:
        """Finds the mistakes in a configuration that the types of the fields do not catch."""
        return ()

    def start(self) -> None:
        """Prepares a new instance, once its configuration is valid."""


P = TypeVar("P", bound=Plugin)

exported: list[type[Plugin]] = []


def export(plugin: type[P]) -> type[P]:
    """Marks the one class that the component exports. Put it above `@dataclass`."""
    if plugin.__annotations__ and "__dataclass_fields__" not in vars(plugin):
        raise TypeError(f"{plugin.__name__} has fields, so it needs @dataclass below @export")
    exported.append(plugin)
    return plugin
