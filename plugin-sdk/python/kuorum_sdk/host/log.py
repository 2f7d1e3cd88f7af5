"""Lines in the member's log, with keyword arguments as fields. The limits are 4 KiB a line and 100 lines a second."""

from enum import Enum

from ._calls import connect, pairs


class Level(Enum):
    TRACE = 0
    DEBUG = 1
    INFO = 2
    WARN = 3
    ERROR = 4


_raw = connect(__name__)


def debug(message: str, /, **fields: object) -> None:
    write(Level.DEBUG, message, **fields)


def info(message: str, /, **fields: object) -> None:
    write(Level.INFO, message, **fields)


def warn(message: str, /, **fields: object) -> None:
    write(Level.WARN, message, **fields)


def error(message: str, /, **fields: object) -> None:
    write(Level.ERROR, message, **fields)


def write(level: Level, message: str, /, **fields: object) -> None:
    _raw.write(Level(level), str(message), pairs(fields))
