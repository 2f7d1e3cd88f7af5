"""Runs a plugin natively against a fake host. Import this only in tests: it imports most host interfaces."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from . import _config
from ._plugin import P, Plugin
from .host import HostError, files, outbound_http
from .host.backup_rules import Outcome
from .host.backup_status import VerifiedBackup
from .host.calendar import LocalTime
from .host.delete_impact import Impact
from .host.kv_read import ROWS_MAX, Kv
from .host.log import Level
from .host.membership import Member
from .host.notices import Severity

_Pairs = list[tuple[str, str]]


def plugin(cls: type[P], config: str = "{}") -> P:
    """Empties `host`, and returns a started plugin with this JSON configuration."""
    vars(host).update(vars(FakeHost()))
    instance = _config.parse(cls, config)
    instance.start()
    return instance


def config_errors(cls: type[Plugin], config: str) -> list[str]:
    """The errors that an operator would see, each as `path: message`."""
    try:
        _config.parse(cls, config)
    except _config.ConfigError as refusal:
        return [f"{error.path}: {error.message}" for error in refusal.errors]
    return []


@dataclass
class FakeHost:
    """What the plugin can read, and what it has written. Everything is granted."""

    keys: dict[bytes, bytes] = field(default_factory=dict)
    values: dict[int, bytes] = field(default_factory=dict)
    """The whole values of puts, by their index in the request."""
    impacts: dict[int, Impact] = field(default_factory=dict)
    """The impacts of deletes, by their index in the request."""
    contents: dict[tuple[str, str], bytes] = field(default_factory=dict)
    """The committed files, by grant and path."""
    server: Callable[[outbound_http.Request], outbound_http.Response] | None = None
    lines: list[tuple[Level, str, dict[str, str]]] = field(default_factory=list)
    metrics: Counter[str] = field(default_factory=Counter)
    """By `name` or `name{label=value}`. For a histogram it is the sum."""
    within: Callable[[str, int], bool] | None = None
    """Answers `calendar.within`, given the window and the time. Only the real host parses windows."""
    planner: Callable[[str, str, str], Outcome] | None = None
    """Answers `backup_rules.plan`, given `full`, `incremental` and `keep`. Only the real host parses rules."""
    last_verified_backup: VerifiedBackup | None = None
    lease_ttls: dict[int, int] = field(default_factory=dict)
    """The TTL of each lease that exists, in seconds, by id."""
    notices: list[tuple[str, Severity, str]] = field(default_factory=list)
    """The names, severities and texts of all calls, in order."""
    state: str | None = None
    """The state as JSON. `state.set` changes it at once."""
    members: list[Member] = field(default_factory=list)

    def _log_write(self, level: Level, message: str, fields: _Pairs) -> None:
        self.lines.append((level, message, dict(fields)))

    def _metrics_count(self, name: str, labels: _Pairs, by: int) -> None:
        self.metrics[_series(name, labels)] += by

    _metrics_observe_us = _metrics_count

    def _metrics_gauge(self, name: str, labels: _Pairs, value: int) -> None:
        self.metrics[_series(name, labels)] = value

    def _kv_read_get(self, key: bytes) -> Kv | None:
        return _kv(key, self.keys[key]) if key in self.keys else None

    def _kv_read_scan(self, prefix: bytes, after: bytes | None, limit: int, keys_only: bool) -> list[Kv]:
        keys = sorted(key for key in self.keys if key.startswith(prefix) and (after is None or key > after))
        return [_kv(key, b"" if keys_only else self.keys[key]) for key in keys[: min(limit, ROWS_MAX)]]

    def _request_values_read(self, op: int, offset: int, bytes_max: int) -> bytes:
        return self.values.get(op, b"")[offset : offset + bytes_max]

    def _delete_impact_of(self, op: int, limit: Impact) -> Impact:
        return self.impacts.get(op, Impact(0, 0))

    def _delete_impact_of_all(self, limit: Impact) -> Impact:
        impacts = self.impacts.values()
        return Impact(sum(impact.keys for impact in impacts), sum(impact.bytes for impact in impacts))

    def _calendar_local(self, zone: str, at_ms: int) -> LocalTime:
        try:
            rules = ZoneInfo(zone)
        except (ZoneInfoNotFoundError, ValueError, OSError):
            raise HostError.invalid(f"the time zone {zone!r} is not in this machine's database") from None
        at = datetime.fromtimestamp(at_ms // 1000, rules)
        offset_s = int((at.utcoffset() or timedelta()).total_seconds())
        return LocalTime(at.year, at.month, at.day, at.hour, at.minute, at.second, at.isoweekday(), offset_s)

    def _calendar_within(self, window: str, at_ms: int) -> bool:
        if self.within is None:
            raise AssertionError(f"the plugin asks about {window!r}: set testing.host.within after testing.plugin")
        return self.within(window, at_ms)

    def _backup_rules_plan(self, *rules: str) -> Outcome:
        if self.planner is None:
            raise AssertionError(f"the plugin plans by {rules}: set testing.host.planner after testing.plugin")
        return self.planner(*rules)

    def _backup_status_last_verified(self) -> VerifiedBackup | None:
        return self.last_verified_backup

    def _request_leases_ttl_s(self, lease: int) -> int | None:
        return self.lease_ttls.get(lease)

    def _notices_raise_(self, name: str, severity: Severity, text: str) -> None:
        self.notices.append((name, severity, text))

    def _state_get(self) -> str | None:
        return self.state

    def _state_set(self, text: str) -> None:
        self.state = None if text == "null" else text

    def _membership_members(self) -> list[Member]:
        return self.members

    def _outbound_http_send(self, request: outbound_http.Request) -> outbound_http.Response:
        if self.server is None:
            raise HostError("connect", outbound_http.ERRORS)
        return self.server(request)

    def _files_create(self, grant: str, path: str) -> "_Writer":
        if (grant, path) in self.contents:
            raise HostError("exists", files.ERRORS)
        return _Writer((grant, path))

    def _files_read(self, grant: str, path: str, offset: int, bytes_max: int) -> bytes:
        if (grant, path) not in self.contents:
            raise HostError("not-found", files.ERRORS)
        return self.contents[grant, path][offset : offset + min(bytes_max, 1 << 20)]

    def _files_list_entries(self, grant: str, under: str) -> list[files.Entry]:
        paths = sorted(path for owner, path in self.contents if owner == grant and path.startswith(under))
        return [files.Entry(path, len(self.contents[grant, path]), modified_ms=0) for path in paths]

    def _files_remove(self, grant: str, path: str) -> None:
        if self.contents.pop((grant, path), None) is None:
            raise HostError("not-found", files.ERRORS)


host = FakeHost()


@dataclass
class _Writer:
    name: tuple[str, str]
    chunks: list[bytes] = field(default_factory=list)

    def append(self, chunk: bytes) -> None:
        self.chunks.append(chunk)

    def commit(self) -> None:
        host.contents[self.name] = b"".join(self.chunks)

    def __exit__(self, *_: object) -> None:
        self.chunks.clear()


def _kv(key: bytes, value: bytes) -> Kv:
    return Kv(key, value, create_revision=1, mod_revision=1, version=1, lease=0)


def _series(name: str, labels: _Pairs) -> str:
    text = ",".join(f"{label}={value}" for label, value in sorted(labels))
    return f"{name}{{{text}}}" if labels else name
