"""Builds app.py in the current directory: `python3 -m kuorum_sdk.build OUT.wasm`.

`kuorum plugin build` runs this, and adds the manifest. The app is first imported natively. That finds mistakes before
the slow step, and shows which kinds and host interfaces belong in the component's world.
"""

import importlib
import os
import shutil
import subprocess
import sys
import tempfile
import traceback
from pathlib import Path

from ._kinds import KINDS, kinds_of
from ._plugin import Plugin, exported
from .host._calls import imported


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit("usage: python3 -m kuorum_sdk.build OUT.wasm")
    world = _world(_load_plugin())
    program = shutil.which("componentize-py", path=Path(sys.executable).parent) or shutil.which("componentize-py")
    if program is None:
        sys.exit("componentize-py is missing: run `pip install -r requirements.txt` in an active virtual environment")
    with tempfile.TemporaryDirectory() as wit:
        shutil.copy(Path(__file__).parent / "wit" / "policy.wit", wit)
        Path(wit, "app.wit").write_text(world)
        command = [program, "--quiet", "--wit-path", wit, "--world", "python-plugin", "componentize"]
        sys.exit(subprocess.call([*command, "kuorum_sdk._component", "--output", sys.argv[1]]))


def _load_plugin() -> type[Plugin]:
    try:
        importlib.import_module("app")
    except Exception as error:
        sys.exit(_describe(error))
    if len(exported) != 1:
        sys.exit(f"app.py must mark one class with @export, and marks {len(exported)}")
    (plugin,) = exported
    if not kinds_of(plugin):
        sys.exit(f"{plugin.__name__} must derive from one of {', '.join(kind.__name__ for kind in KINDS)}")
    if missing := getattr(plugin, "__abstractmethods__", ()):
        sys.exit(f"{plugin.__name__} must implement {', '.join(sorted(missing))}")
    return plugin


def _describe(error: Exception) -> str:
    """The traceback from app.py on, with paths relative to the project."""
    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_globals.get("__name__") != "app":
        frames = frames.tb_next
    text = "".join(traceback.format_exception(type(error), error, frames))
    return text.replace(f'File "{os.getcwd()}{os.sep}', 'File "').rstrip()


def _world(plugin: type[Plugin]) -> str:
    items = [f"import {name};" for name in sorted(imported)]
    items += [f"export {name};" for name in ["lifecycle", *kinds_of(plugin)]]
    return f"world python-plugin {{ {' '.join(items).replace('_', '-')} }}\n"


if __name__ == "__main__":
    main()
