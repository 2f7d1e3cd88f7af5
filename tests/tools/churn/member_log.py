"""Reads a member's log. An error fails the run, and the lines that show a rare path are counted."""

import json
import re
import time
from pathlib import Path
from typing import Any

from goals import Goal
from run import Run, Violation

# How Kuorum and the kernel describe a lack of disk space, in log lines and in the errors of requests.
FULL_DISK_TEXT = re.compile("space exceeded|[Nn]o space|disk is (nearly )?full|free (some )?(disk )?space")
FAILURE_LEVELS = ("error", "fatal", "panic")
# A crash must not look like corruption, or like the work of another program.
ALARMING_WARNING = re.compile("corrupt|in doubt|key index is rebuilt|another program")
# A part of a message, and its name in the summary.
COUNTED_MESSAGES = {
    "torn": "torn WAL tails",
    "applied snapshot": "Raft snapshots installed",
    "removed a value file whose": "overlapping value files settled",
    "collected garbage in value files": "garbage collections",
    "finished defragmenting": "defragmentations",
    "merged tables to free their garbage": Goal.GARBAGE_MERGE.value,
}


class MemberLog:
    def __init__(self, run: Run, path: Path) -> None:
        self.path = path
        self.last_line = ""
        self._run = run
        self._checked_bytes = 0

    def check(self) -> None:
        """Checks the lines that were added since the last call."""
        with open(self.path, "rb") as log:
            log.seek(self._checked_bytes)
            complete_lines, newline, _ = log.read().rpartition(b"\n")
        self._checked_bytes += len(complete_lines) + len(newline)
        for line in complete_lines.decode(errors="replace").splitlines():
            self.last_line = line
            self._check_line(line)

    def _check_line(self, line: str) -> None:
        entry = parse(line)
        level, message = entry["level"], entry["msg"]
        for part, name in COUNTED_MESSAGES.items():
            if part in message:
                self._run.count(name)
        if int(entry.get("postponed-bytes", 0)) > 0:
            self._run.count(Goal.POSTPONED_COPY.value)
        if level == "warn":
            self._run.warnings[message] += 1

        is_alarming = level == "warn" and ALARMING_WARNING.search(line)
        if level not in FAILURE_LEVELS and not is_alarming:
            return
        is_disk_full = time.monotonic() < self._run.full_disk_until
        if not (is_disk_full and level != "panic" and FULL_DISK_TEXT.search(line)):
            raise Violation(f"{self.path.name} contains: {line}")
        self._run.count("logged errors about a full disk")


def parse(line: str) -> dict[str, Any]:
    """A panic is plain text, and so is a line that a kill has cut short."""
    try:
        entry = json.loads(line)
    except ValueError:
        entry = None
    if isinstance(entry, dict) and "level" in entry and "msg" in entry:
        return entry
    return {"level": "panic" if "panicked" in line else "info", "msg": line}
