"""The plugin's own metrics, exported as `plugin_user_<name>`. A plugin has up to 64 series."""

from collections.abc import Mapping

from .._wit import S64, U64
from ._calls import connect, host_call, pairs

_raw = connect(__name__)


@host_call()
def count(name: str, by: U64 = 1, labels: Mapping[str, str] | None = None) -> None:
    _raw.count(name, pairs(labels), by)


@host_call()
def gauge(name: str, value: S64, labels: Mapping[str, str] | None = None) -> None:
    _raw.gauge(name, pairs(labels), value)


@host_call()
def observe_us(name: str, value: U64, labels: Mapping[str, str] | None = None) -> None:
    """Adds a duration to a histogram."""
    _raw.observe_us(name, pairs(labels), value)
