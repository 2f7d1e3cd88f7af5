"""A member's disk, which can lose its power and can be filled.

The member writes to a real ext4 or XFS. That file system lies on a loop device, whose backing file disk_server.py serves.
The loop device turns each flush of the disk into an fsync of that file.
"""

import contextlib
import errno
import os
import select
import shutil
import subprocess
import sys
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path

from run import HANG_SECONDS, MIB
from write_cache import BLOCK_BYTES

# The package of each file system's mkfs, in Debian.
MKFS_PACKAGES = {"ext4": "e2fsprogs", "xfs": "xfsprogs"}


class Disk:
    def __init__(self, directory: Path, file_system: str, size_bytes: int, seed: str) -> None:
        self.mount_point = directory / "mount"
        self._file_system = file_system
        self._device = directory / "device"
        self._filler = self.mount_point / "filler"
        self.mount_point.mkdir(parents=True)
        self._device.touch()

        image = directory / "image"
        file_system_uuid = str(uuid.uuid4())
        image.touch()
        os.truncate(image, size_bytes)
        # Members run as root, so ext4's blocks for root would be free space that statvfs does not report.
        ext4_options = ["-F", "-m", "0", "-E", "lazy_itable_init=0", "-U", file_system_uuid]
        options = ext4_options if file_system == "ext4" else ["-m", f"uuid={file_system_uuid}"]
        execute(f"mkfs.{file_system}", "-q", *options, image)

        script = Path(__file__).with_name("disk_server.py")
        # In its own session the server outlives Ctrl-C, and can still serve the unmount.
        self._server = subprocess.Popen(
            [sys.executable, "-B", script, image, self._device, file_system_uuid, seed],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            start_new_session=True,
        )
        self._receive()
        self._mount()

    def schedule_cut(self, flushes: int, victim_pids: Sequence[int]) -> None:
        """Arranges a power cut during a coming flush, or at once for 0. The cut kills the given processes."""
        self._send(" ".join(map(str, ["cut", flushes, *victim_pids])))

    def await_cut(self, victim_pids: Sequence[int], patience_seconds: float) -> None:
        """Waits for the scheduled cut. Cuts the power at once if the disk has too few flushes in that time."""
        if not self._has_reply(patience_seconds):
            self.schedule_cut(0, victim_pids)
        self._receive()

    def cut_power(self) -> None:
        """Cuts the power of a disk whose member has ended."""
        self.schedule_cut(0, [])
        self._receive()

    def restore_power(self) -> int:
        """Mounts what the cut has left. Returns the number of writes that were unflushed at the cut."""
        execute("umount", self.mount_point)
        self._send("on")
        unflushed_writes = int(self._receive())
        self._mount()
        return unflushed_writes

    def fill(self) -> None:
        """Grows the filler file until the file system refuses another block."""
        with until_disk_is_full(), open(self._filler, "ab", buffering=0) as filler:
            # Allocating is much cheaper than writing, but it fails before the last blocks are taken.
            with until_disk_is_full():
                while (free_bytes := shutil.disk_usage(self.mount_point).free) > MIB:
                    os.posix_fallocate(filler.fileno(), os.fstat(filler.fileno()).st_size, free_bytes // 2)
            with until_disk_is_full():
                while True:
                    filler.write(bytes(BLOCK_BYTES))
            os.fsync(filler.fileno())

    def remove_filler(self) -> None:
        # XFS frees the blocks of a deleted file in the background, but those of a truncated file at once.
        os.truncate(self._filler, 0)
        self._filler.unlink()
        self.sync()

    def sync(self) -> None:
        """Makes a deletion durable, so that a later power cut does not bring the files back."""
        execute("sync", "--file-system", self.mount_point)

    def close(self) -> None:
        # After a failure either mount may be missing. The end of the mount namespace removes whatever remains.
        for path in (self.mount_point, self._device):
            subprocess.run(["umount", "--lazy", path], capture_output=True, timeout=HANG_SECONDS, check=False)
        self._server.communicate(timeout=HANG_SECONDS)

    def _mount(self) -> None:
        execute("mount", "-t", self._file_system, "-o", "loop", self._device, self.mount_point)

    def _send(self, command: str) -> None:
        assert self._server.stdin is not None
        self._server.stdin.write(f"{command}\n".encode())

    def _has_reply(self, seconds: float) -> bool:
        assert self._server.stdout is not None
        ready, _, _ = select.select([self._server.stdout], [], [], seconds)
        return bool(ready)

    def _receive(self) -> bytes:
        assert self._server.stdout is not None
        reply = self._server.stdout.readline() if self._has_reply(HANG_SECONDS) else b""
        if not reply:
            raise RuntimeError(f"the server of {self._device} does not reply")
        return reply


@contextlib.contextmanager
def until_disk_is_full() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise


def execute(*command: str | Path) -> None:
    result = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS, check=False)
    if result.returncode != 0:
        raise RuntimeError(f"{' '.join(map(str, command))} ended with code {result.returncode}: {result.stderr}")
