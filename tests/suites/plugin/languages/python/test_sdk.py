"""Native tests of the Python SDK. They need plugin-sdk/python in PYTHONPATH."""

import os
import re
import subprocess
import sys
import tempfile
import unittest
from collections.abc import Iterator
from dataclasses import dataclass, field, fields
from importlib import import_module
from itertools import product
from pathlib import Path
from typing import Literal

import kuorum_sdk
from app import Probe
from kuorum_sdk import U32, FieldError, Plugin, testing
from kuorum_sdk.admission import DeleteOp, LeaseGrantOp, PutOp, Request, Warn
from kuorum_sdk.blobs import Blobs
from kuorum_sdk.host import HostError, backup_status, calendar, files, kv_read, metrics

SDK = Path(kuorum_sdk.__file__).resolve().parent


@dataclass
class Rule:
    size: U32
    note: str | None
    mode: Literal["warn", "deny"] = "deny"


@dataclass
class Rules(Plugin):
    rules: list[Rule] = field(default_factory=list)
    calls: int = field(default=0, init=False)

    def validate(self) -> Iterator[FieldError]:
        if len(self.rules) > 1:
            yield FieldError("rules", "too many")


class SdkTest(unittest.TestCase):
    def test_a_storage_that_lists_too_much_loses_only_that_backup(self) -> None:
        names = ["b1@7@0@0@@", "b1@notes", "b10@8@0@0@@", "invoices.csv"]
        methods = {"sizes": lambda _, prefix: dict.fromkeys(names, 1), "delete": lambda _, name: names.remove(name)}
        storage = type("Careless", (Blobs,), {**methods, "create": None, "get": None})()
        storage.remove("b1")
        self.assertEqual(names, ["b1@notes", "b10@8@0@0@@", "invoices.csv"])
        self.assertRaises(kuorum_sdk.Failure, storage.open, "b1")

    def test_records_and_enums_have_the_order_of_the_wit(self) -> None:
        wit = re.sub(r"//.*", "", (SDK.parents[1] / "wit/policy.wit").read_text()).replace("-", "_")
        interfaces = dict(re.findall(r"^interface (\w+) \{(.*?)^\}", wit, re.M | re.S))
        del interfaces["http_stream"], interfaces["diagnostics"]
        for interface, body in interfaces.items():
            path = next(SDK.rglob(f"{interface}.py"), SDK / "_plugin.py")
            module = import_module(".".join(path.relative_to(SDK.parent).with_suffix("").parts))
            for name, members in re.findall(r"record (\w+) \{(.*?)\}", body, re.S):
                record = getattr(module, "Deny" if name == "denial" else name.title().replace("_", ""))
                self.assertEqual([member.name for member in fields(record)], re.findall(r"(\w+):", members))
            for name, members in re.findall(r"enum (\w+) \{ (.*?) \}", body):
                if name.endswith("_error"):
                    self.assertEqual(", ".join(module.ERRORS), members.replace("_", "-"))
                    continue
                cases = [(case.value, case.name.lower()) for case in getattr(module, name.title())]
                self.assertEqual(cases, list(enumerate(members.split(", "))))

    def test_defaults_fill_a_configuration(self) -> None:
        self.assertEqual(testing.plugin(Rules, ""), Rules())
        self.assertEqual(testing.plugin(Rules, '{"rules": [{"size": 1}]}'), Rules([Rule(1, None)]))

    def test_configuration_errors_name_the_field(self) -> None:
        for config, expected in {
            "[]": ".: invalid type: [], expected an object",
            "{": ".: Expecting property name",
            '{"calls": 1}': "calls: unknown field `calls`, expected `rules`",
            '{"rules": [], "rules": []}': ".: duplicate field `rules`",
            '{"rules": NaN}': ".: NaN is not valid JSON",
            '{"rules": [{}]}': "rules[0]: missing field `size`",
            '{"rules": [{"size": true}]}': "rules[0].size: invalid type: true",
            '{"rules": [{"size": -1}]}': "rules[0].size: invalid value: -1",
            '{"rules": [{"size": 1, "mode": "off"}]}': 'rules[0].mode: invalid value: "off"',
            '{"rules": [{"size": 1}, {"size": 2}]}': "rules: too many",
        }.items():
            self.assertIn(expected, testing.config_errors(Rules, config)[0])

    def test_a_value_is_read_in_chunks(self) -> None:
        probe = testing.plugin(Probe)
        testing.host.keys[b"/limits/a"] = b"12"
        testing.host.values[0] = bytes(100_000)
        self.assertEqual(probe.check(Request(ops=[PutOp(b"/host")])), Warn("12 100000"))
        self.assertEqual((testing.host.metrics["reads"], len(testing.host.lines)), (1, 1))

    def test_a_scan_continues_past_a_page(self) -> None:
        keys = [b"/%04d" % number for number in range(2500)]
        testing.host.keys = dict.fromkeys(keys, b"")
        for limit in (1000, 2001, 3000):
            self.assertEqual([kv.key for kv in kv_read.scan(b"/", limit=limit)], keys[:limit])

    def test_host_calls_raise_for_bad_arguments(self) -> None:
        self.assertRaisesRegex(TypeError, "key must be bytes, not str", kv_read.get, "/a")
        self.assertRaisesRegex(ValueError, "by must be from 0", metrics.count, "reads", by=-1)
        self.assertRaisesRegex(HostError, "the file is not there", files.remove, "backups", "none")

    def test_an_operation_touches_the_prefixes_of_its_keys(self) -> None:
        for op, prefix, expected in [
            (PutOp(b"/p/a"), b"/p/", True),
            (PutOp(b"/p"), b"/p/", False),
            (LeaseGrantOp(0, 1), b"", False),
            (DeleteOp(b"/p/"), b"/p/", True),
            (DeleteOp(b"/p"), b"/p/", False),
            (DeleteOp(b"/p/a", b""), b"/p/", True),
        ]:
            self.assertEqual(op.touches(prefix), expected, (op, prefix))

    def test_a_range_touches_a_prefix_if_they_share_a_key(self) -> None:
        keys = [bytes(key) for length in range(4) for key in product(b"\0ab\xff", repeat=length)]
        bounds = [key for key in keys if len(key) < 3]
        for start, end, prefix in product(bounds, bounds[1:], bounds):
            expected = any(key.startswith(prefix) and start <= key and (end == b"\0" or key < end) for key in keys)
            self.assertEqual(DeleteOp(start, end).touches(prefix), expected, (start, end, prefix))

    def test_local_time_follows_daylight_saving(self) -> None:
        change_ms = 1_774_746_000_000
        before, after = (calendar.local("Europe/Berlin", at_ms) for at_ms in (change_ms - 1, change_ms))
        self.assertEqual(before, calendar.LocalTime(2026, 3, 29, 1, 59, 59, weekday=7, offset_s=3600))
        self.assertEqual(after, calendar.LocalTime(2026, 3, 29, 3, 0, 0, weekday=7, offset_s=7200))
        for zone in ("Europe/Berlim", "Europe", ""):
            self.assertRaisesRegex(HostError, "time zone", calendar.local, zone, change_ms)

    def test_a_window_needs_a_scripted_answer(self) -> None:
        testing.plugin(Probe)
        self.assertRaisesRegex(AssertionError, "set testing.host.within", calendar.within, "Sun", 5)
        testing.host.within = lambda window, at_ms: (window, at_ms) == ("Sun", 5)
        self.assertTrue(calendar.within("Sun", 5))

    def test_a_guard_sees_the_last_verified_backup(self) -> None:
        probe, request = testing.plugin(Probe), Request(ops=[PutOp(b"/backup")])
        self.assertEqual(probe.check(request), Warn("none"))
        testing.host.last_verified_backup = backup_status.VerifiedBackup(revision=7, taken_ms=1000, age_ms=5)
        self.assertEqual(probe.check(request), Warn("7 1000 5"))

    def test_the_sdk_itself_imports_no_host_interface(self) -> None:
        # A member of an older release refuses a component that imports an interface which it lacks.
        command = [sys.executable, "-B", "-c", "from kuorum_sdk import build; print(*build.imported)"]
        self.assertEqual(subprocess.check_output(command, cwd=SDK.parent, text=True), "\n")

    def test_the_build_names_mistakes(self) -> None:
        head = "from kuorum_sdk import Plugin, export, quota\n@export\n"
        command = [sys.executable, "-B", "-m", "kuorum_sdk.build", "out.wasm"]
        environment = {**os.environ, "PYTHONPATH": str(SDK.parent)}
        for source, expected in {
            "\ndef broken(:": 'File "app.py", line 2',
            "import absent": "No module named 'absent'",
            "": "must mark one class with @export",
            head + "class A(Plugin): pass": "A must derive from one of Admission",
            head + "class A(quota.Quota): pass": "A must implement evaluate",
            head + "class A(quota.Quota): size: int": "needs @dataclass",
        }.items():
            with tempfile.TemporaryDirectory() as project:
                Path(project, "app.py").write_text(source)
                build = subprocess.run(command, cwd=project, env=environment, capture_output=True, text=True)
            self.assertEqual(build.returncode, 1)
            self.assertIn(expected, build.stderr)
