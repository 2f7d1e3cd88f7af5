"""The members of the cluster. For backup schedules; other calls trap."""

from dataclasses import dataclass

from ._calls import connect


@dataclass
class Member:
    id: int
    name: str
    learner: bool
    build: str
    """The version with which it last started. Empty until its first start, like the name."""


_raw = connect(__name__)


def members() -> list[Member]:
    """All members, sorted by id."""
    return list(_raw.members())
