"""The volatile write cache of a disk. A power cut keeps a random part of the writes since the last flush.

Writes go straight to the image file, so that reads need no lookup. The cache remembers the bytes that each write has
replaced. When the power returns, it undoes all unflushed writes, and then repeats random pieces of them.

The disk still accepts writes and flushes after the cut, so that the file system can be unmounted. None of them survives.
"""

import os
import random
from collections.abc import Iterator
from typing import NamedTuple

SECTOR_BYTES = 512
BLOCK_BYTES = 4096
# Larger than any write, so that each write survives or vanishes as a whole.
WHOLE_WRITE_BYTES = 1 << 30
# Each power cut draws one size of the pieces, and one chance that a piece survives.
PIECE_BYTES = (SECTOR_BYTES, SECTOR_BYTES, BLOCK_BYTES, BLOCK_BYTES, WHOLE_WRITE_BYTES)
SURVIVAL_CHANCES = (0.0, 0.1, 0.5, 0.5, 0.9, 0.98)


class Write(NamedTuple):
    offset: int
    old_content: bytes
    new_content: bytes


class WriteCache:
    def __init__(self, image: int, file_system_uuid: bytes, generator: random.Random) -> None:
        self._image = image
        self._file_system_uuid = file_system_uuid
        self._generator = generator
        self._unflushed: list[Write] = []
        self._writes_before_cut = 0
        self.has_power = True

    def is_dirty(self) -> bool:
        return bool(self._unflushed)

    def read(self, offset: int, size: int) -> bytes:
        return os.pread(self._image, size, offset)

    def write(self, offset: int, content: bytes) -> None:
        self._unflushed.append(Write(offset, self.read(offset, len(content)), content))
        self._store(offset, content)

    def flush(self) -> None:
        if self.has_power:
            self._unflushed.clear()

    def cut_power(self) -> None:
        self.has_power = False
        self._writes_before_cut = len(self._unflushed)

    def restore_power(self) -> int:
        """Returns the number of writes that were unflushed at the cut."""
        for write in reversed(self._unflushed):
            self._store(write.offset, write.old_content)

        piece_bytes = self._generator.choice(PIECE_BYTES)
        survival_chance = self._generator.choice(SURVIVAL_CHANCES)
        for write in self._unflushed[: self._writes_before_cut]:
            for start, end in self._tear(write, piece_bytes):
                if self._generator.random() < survival_chance:
                    self._store(write.offset + start, write.new_content[start:end])

        self._unflushed.clear()
        self.has_power = True
        return self._writes_before_cut

    def _tear(self, write: Write, piece_bytes: int) -> Iterator[tuple[int, int]]:
        """Yields the bounds of the pieces of a write.

        A block that contains the file system's UUID is never split. It is a superblock or XFS metadata, and a file
        system may refuse to mount if such a block is torn. That would say nothing about Kuorum.
        """
        step_bytes = max(piece_bytes, BLOCK_BYTES)
        for start in range(0, len(write.new_content), step_bytes):
            end = min(start + step_bytes, len(write.new_content))
            if self._file_system_uuid in write.new_content[start:end]:
                yield start, end
                continue
            for piece_start in range(start, end, piece_bytes):
                yield piece_start, piece_start + piece_bytes

    def _store(self, offset: int, content: bytes) -> None:
        if os.pwrite(self._image, content, offset) != len(content):
            raise OSError("a write to the disk image was cut short: the temporary directory may be full")
