"""The rare states that a run of full length must reach. A run that passes without them says nothing about them."""

import enum

from run import MIB, Run

FULL_LENGTH_SECONDS = 600
# The size of a level of the LSM tree. A store with more tables than this merges them by other rules.
LARGE_STORE_BYTES = 256 * MIB


class Goal(enum.Enum):
    """Each value is the name of a count in the summary."""

    POSTPONED_COPY = "garbage collections that postponed a copy"
    LARGE_POWER_CUT = "power cuts with over 256 MiB of tables"
    MASS_DELETE = "power cuts after a mass delete and a compaction in over 256 MiB of tables"
    GARBAGE_MERGE = "merges that freed the garbage of tables"
    FULL_DISK_CRASH = "crashes on a full disk"
    REFUSED_WRITE = "writes refused on a full disk"


def missed_goals(run: Run) -> list[str]:
    return [goal.value for goal in Goal if run.counts[goal.value] == 0]
