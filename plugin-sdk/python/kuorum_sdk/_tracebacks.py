"""Reports an exception from inside a component.

The `traceback` module reads source files and imports modules on demand. A running component can do neither.
"""

import linecache
import sys
from itertools import groupby
from os.path import dirname
from traceback import walk_tb

# The host logs 90 printed lines a second, and a frame takes two.
FRAMES_MAX = 40
CAUSES_MAX = 4
# The host cuts a failure at 1 KiB, and the location must survive that.
SUMMARY_BYTES_MAX = 700

_SDK = dirname(__file__) + "/"
_PROJECT = dirname(dirname(__file__)) + "/"
_sources: dict[str, list[str]] = {}


def remember_sources() -> None:
    """Reads the author's modules during the build, while their files exist."""
    for module in list(sys.modules.values()):
        path = getattr(module, "__file__", None) or ""
        if path.startswith(_PROJECT) and not path.startswith(_SDK):
            _sources[path] = linecache.getlines(path)


def report(error: BaseException) -> str:
    """Writes the traceback to standard error. Returns the type, the message and the author's innermost line."""
    frames = _frames(error)
    sys.stderr.write("\n".join(_causes(error, CAUSES_MAX) + _lines(error, frames)) + "\n")
    summary = _headline(error).encode(errors="replace")[:SUMMARY_BYTES_MAX].decode(errors="ignore")
    for path, line, _ in reversed(frames):
        if path in _sources:
            return f"{summary} at {path.removeprefix(_PROJECT)}:{line}"
    return summary


def _frames(error: BaseException) -> list[tuple[str, int, str]]:
    return [(frame.f_code.co_filename, line, frame.f_code.co_name) for frame, line in walk_tb(error.__traceback__)]


def _causes(error: BaseException, depth: int) -> list[str]:
    cause = error.__cause__ if error.__suppress_context__ else error.__context__
    if cause is None or depth == 0:
        return []
    return [*_causes(cause, depth - 1), *_lines(cause, _frames(cause)), "That exception led to this one:"]


def _lines(error: BaseException, frames: list[tuple[str, int, str]]) -> list[str]:
    runs = [(frame, len(list(run))) for frame, run in groupby(frames) if not frame[0].startswith(_SDK)]
    lines = ["Traceback (most recent call last):"] if runs else []
    if len(runs) > FRAMES_MAX:
        lines.append(f"  [{len(runs) - FRAMES_MAX} outer frames are omitted]")
    for (path, line, function), count in runs[-FRAMES_MAX:]:
        lines.append(f'  File "{path.removeprefix(_PROJECT)}", line {line}, in {function}')
        lines += [f"    {source.strip()}" for source in _sources.get(path, [])[line - 1 : line]]
        if count > 1:
            lines.append(f"  [this frame occurs {count} times]")
    return [*lines, _headline(error)]


def _headline(error: BaseException) -> str:
    name, message = type(error).__name__, str(error)
    if isinstance(error, ImportError):
        message += " (a running plugin cannot load modules: import it at the top of app.py)"
    if isinstance(error, MemoryError) and not message:
        message = "the instance has reached its memory limit"
    return f"{name}: {message}" if message else name
