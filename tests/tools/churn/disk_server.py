"""The process behind one disk. It serves the disk image as a FUSE file, and cuts the power when disk.py asks for it.

    disk_server.py IMAGE DEVICE_FILE UUID SEED

Commands and replies are lines on standard input and output:

    cut FLUSHES PID...   Cuts the power instead of completing that many-th flush, or at once for 0. Replies "cut".
    on                   Restores the power when the loop device is gone. Replies with the number of unflushed writes.

It prints "ready" at the start, and ends with its standard input.
"""

import contextlib
import os
import random
import select
import signal
import sys
import uuid
from pathlib import Path

from fuse_file import FuseFile
from write_cache import WriteCache


class DiskServer:
    def __init__(self, image: Path, device: Path, file_system_uuid: uuid.UUID, seed: str) -> None:
        self._cache = WriteCache(os.open(image, os.O_RDWR), file_system_uuid.bytes, random.Random(seed))
        self._file = FuseFile(device, image.stat().st_size, self._cache, self._flush)
        self._flushes_until_cut: int | None = None
        self._victim_pids: list[int] = []
        self._wants_power = False

    def serve(self) -> None:
        print("ready", flush=True)
        try:
            while self._serve_next():
                if self._wants_power and self._file.open_count == 0:
                    self._wants_power = False
                    print(self._cache.restore_power(), flush=True)
        finally:
            # If this process is the last in its mount namespace, its exit unmounts the file system. That would wait
            # forever for replies from this process.
            os.close(self._file.connection)

    def _serve_next(self) -> bool:
        """Returns false at the end of the commands or of the mount."""
        ready, _, _ = select.select([sys.stdin.fileno(), self._file.connection], [], [])
        if sys.stdin.fileno() not in ready:
            return self._file.serve_request()

        # A buffered reader could hold a second command that select does not see.
        commands = os.read(sys.stdin.fileno(), select.PIPE_BUF).decode().splitlines()
        for command in commands:
            self._obey(command)
        return bool(commands)

    def _obey(self, command: str) -> None:
        match command.split():
            case ["on"]:
                self._wants_power = True
            case ["cut", flushes, *pids]:
                # A cut at once may cross the reply to an earlier command.
                if not self._cache.has_power:
                    return
                self._flushes_until_cut = int(flushes)
                self._victim_pids = [int(pid) for pid in pids]
                self._cut_if_due()
            case _:
                raise ValueError(f"unknown command {command!r}")

    def _flush(self) -> None:
        if self._flushes_until_cut is not None and self._cache.is_dirty():
            self._flushes_until_cut -= 1
            self._cut_if_due()
        self._cache.flush()

    def _cut_if_due(self) -> None:
        if self._flushes_until_cut != 0:
            return
        self._flushes_until_cut = None
        # The members must die before the flush returns. Otherwise they would acknowledge writes that the cut undoes.
        for pid in self._victim_pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self._cache.cut_power()
        print("cut", flush=True)


if __name__ == "__main__":
    DiskServer(Path(sys.argv[1]), Path(sys.argv[2]), uuid.UUID(sys.argv[3]), sys.argv[4]).serve()
