"""The entry point for componentize-py: one class for each interface that a component can export.

This module is imported during the build. Every instance starts from a snapshot of the interpreter after that import.
"""

import gc
import random
import sys
from collections.abc import Callable
from functools import wraps
from importlib import import_module
from typing import Any, cast

from . import _config, _plugin, _tracebacks, _wit, admission, backup_schedule, backup_target, compaction, quota
from ._kinds import kinds_of

import_module("app")
(_class,) = _plugin.exported
_instance: Any = None

_Err = import_module("componentize_py_types").Err
_types = _wit.bind("imports.types", _plugin.__name__)
_bindings = {kind: _wit.bind(f"exports.{kind}", f"{__package__}.{kind}") for kind in kinds_of(_class)}
_check_verdict = _wit.check_for(admission.Verdict)
_check_backup_plan = _wit.check_for(backup_schedule.Plan)


def _entry(method: Callable[..., Any]) -> Callable[..., Any]:
    """Checks an answer against the method's return type, turns exceptions into failures, and flushes output."""
    check = _wit.check_for(_wit.hints_of(method)["return"])
    name = f"the result of {method.__name__}"

    @wraps(method)
    def call(*arguments: Any) -> Any:
        try:
            answer = method(*arguments)
            check(answer, name)
            return answer
        except BaseException as error:
            failure = _failure(error)
        finally:
            _flush()
        raise _Err(failure)

    return call


def _failure(error: BaseException) -> Any:
    if not isinstance(error, _plugin.Failure):
        return _types.Failure_Internal(_tracebacks.report(error))
    if error.retry_in_ms is None:
        return _types.Failure_Permanent(str(error))
    return _types.Failure_Transient((str(error), min(max(int(error.retry_in_ms), 0), 0xFFFF_FFFF)))


def _flush() -> None:
    sys.stdout.flush()
    sys.stderr.flush()


class Lifecycle:
    def validate_config(self, text: str) -> None:
        try:
            _config.parse(_class, text)
            return
        except _config.ConfigError as error:
            errors = [_plugin.FieldError(str(field.path), str(field.message)) for field in error.errors]
        except BaseException as error:
            errors = [_plugin.FieldError(".", _tracebacks.report(error))]
        finally:
            _flush()
        raise _Err(errors)

    @_entry
    def configure(self, text: str) -> None:
        global _instance
        _instance = _config.parse(_class, text)
        _instance.start()


class Admission:
    @_entry
    def check(self, request: Any) -> object:
        random.seed(request.ctx.seed)
        request.ops = [op.value for op in request.ops]
        verdict = _instance.check(request)
        _check_verdict(verdict, "the result of check")
        bindings = _bindings["admission"]
        if isinstance(verdict, admission.Allow):
            return bindings.Verdict_Allow()
        if isinstance(verdict, admission.Warn):
            return bindings.Verdict_Warn(verdict.message)
        return bindings.Verdict_Deny(bindings.Denial(verdict.code, verdict.message))


class Compaction:
    @_entry
    def plan_compaction(self, input: compaction.Input) -> compaction.Plan:
        random.seed(input.ctx.seed)
        return cast(compaction.Compaction, _instance).plan_compaction(input)


class Quota:
    @_entry
    def evaluate(self, input: quota.Input) -> quota.Decision:
        random.seed(input.ctx.seed)
        return cast(quota.Quota, _instance).evaluate(input)


class BackupSchedule:
    @_entry
    def plan_backup(self, input: backup_schedule.Input) -> object:
        random.seed(input.ctx.seed)
        plan = _instance.plan_backup(input)
        _check_backup_plan(plan, "the result of plan_backup")
        bindings = _bindings["backup_schedule"]
        if plan.action is None:
            action = bindings.Action_None_()
        elif isinstance(plan.action, backup_schedule.Full):
            action = bindings.Action_Full()
        else:
            action = bindings.Action_Incremental(plan.action.base)
        return bindings.Plan(**{**vars(plan), "action": action})


class Upload:
    def __init__(self, upload: backup_target.Upload) -> None:
        self._upload = upload

    @_entry
    def write(self, offset: int, chunk: bytes) -> None:
        self._upload.write(offset, chunk)

    @_entry
    def finish(self, sha256: bytes) -> backup_target.Stored:
        return self._upload.finish(sha256)

    def abort(self) -> None:
        try:
            self._upload.abort()
        except BaseException as error:
            # This call has no result that could carry a failure.
            _tracebacks.report(error)
        _flush()


class Download:
    def __init__(self, download: backup_target.Download) -> None:
        self._download = download

    @_entry
    def read(self, offset: int, bytes_max: int) -> bytes:
        return self._download.read(offset, bytes_max)


class BackupTarget:
    @_entry
    def begin(self, meta: backup_target.Meta) -> Upload:
        return Upload(_instance.begin(meta))

    @_entry
    def list_objects(self) -> list[backup_target.Object]:
        return cast(backup_target.BackupTarget, _instance).list_objects()

    @_entry
    def open(self, id: str) -> Download:
        return Download(_instance.open(id))

    @_entry
    def remove(self, id: str) -> None:
        _instance.remove(id)


def _prepare_snapshot() -> None:
    # componentize-py looks for an interface's resources in a top-level module of that name.
    sys.modules.setdefault("backup_target", sys.modules[__name__])
    # A line must reach the host even if the call traps afterwards.
    for stream in (sys.stdout, sys.stderr):
        cast(Any, stream).reconfigure(line_buffering=True, encoding="utf-8", errors="backslashreplace")
    # `datetime.strptime` would import this at its first call.
    import_module("_strptime")
    _tracebacks.remember_sources()
    # Otherwise an arbitrary call would pay for a collection that visits every imported module.
    gc.collect()
    gc.freeze()


_prepare_snapshot()
