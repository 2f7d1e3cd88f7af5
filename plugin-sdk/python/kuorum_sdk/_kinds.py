"""Tells which interfaces a plugin exports."""

from ._plugin import Plugin
from .admission import Admission
from .backup_schedule import BackupSchedule
from .backup_target import BackupTarget
from .compaction import Compaction
from .quota import Quota

KINDS = (Admission, Compaction, Quota, BackupSchedule, BackupTarget)


def kinds_of(plugin: type[Plugin]) -> list[str]:
    """The names of the kinds' modules, which are those of their interfaces with `_` for `-`."""
    return [kind.__module__.rpartition(".")[2] for kind in KINDS if issubclass(plugin, kind)]
