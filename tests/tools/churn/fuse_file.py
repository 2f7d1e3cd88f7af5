"""Serves a single file over the kernel's FUSE protocol, as <linux/fuse.h> defines it.

A loop device needs only reads, writes and fsyncs of that file. The Python bindings of FUSE need libfuse and its
headers, which these few requests do not justify.
"""

import contextlib
import ctypes
import enum
import errno
import os
import stat
import struct
from collections.abc import Callable
from pathlib import Path

from write_cache import BLOCK_BYTES, SECTOR_BYTES, WriteCache

PROTOCOL_VERSION = (7, 31)
WRITE_BYTES_MAX = 1 << 20
FUSE_BIG_WRITES = 1 << 5
FUSE_MAX_PAGES = 1 << 22
FOPEN_DIRECT_IO = 1
FILE_MODE = stat.S_IFREG | 0o600

# Length, opcode and request ID. The rest of the header names the caller.
REQUEST_HEADER = struct.Struct("IIQ24x")
# Length, negative errno and request ID.
REPLY_HEADER = struct.Struct("IiQ")
# The offset and the size of a read or a write. The content of a write follows.
TRANSFER = struct.Struct("8xQI20x")
# Major and minor version, flags, the largest write in bytes, and the largest request in pages.
INIT_REPLY = struct.Struct("II4xI4xI4xH34x")
# Seconds of validity, inode, size, sectors, mode and links.
ATTRIBUTES_REPLY = struct.Struct("Q8xQQQ36xII20x")
# The flags of the open file.
OPEN_REPLY = struct.Struct("8xI4x")
# The bytes written.
WRITE_REPLY = struct.Struct("I4x")
# The block size.
STATFS_REPLY = struct.Struct("40xI36x")


class Opcode(enum.IntEnum):
    FORGET = 2
    GETATTR = 3
    SETATTR = 4
    OPEN = 14
    READ = 15
    WRITE = 16
    STATFS = 17
    RELEASE = 18
    FSYNC = 20
    FLUSH = 25
    INIT = 26
    INTERRUPT = 36
    BATCH_FORGET = 42


WITHOUT_REPLY = (Opcode.FORGET, Opcode.INTERRUPT, Opcode.BATCH_FORGET)


class FuseFile:
    def __init__(self, path: Path, size_bytes: int, cache: WriteCache, on_fsync: Callable[[], None]) -> None:
        """Mounts the file over `path`. `on_fsync` is called before the kernel gets the reply to an fsync."""
        self.open_count = 0
        self._size_bytes = size_bytes
        self._cache = cache
        self._on_fsync = on_fsync
        self._buffer = memoryview(bytearray(WRITE_BYTES_MAX + BLOCK_BYTES))
        self.connection = os.open("/dev/fuse", os.O_RDWR | os.O_NONBLOCK)

        options = f"fd={self.connection},rootmode={FILE_MODE:o},user_id=0,group_id=0"
        libc = ctypes.CDLL(None, use_errno=True)
        if libc.mount(b"churn", bytes(path), b"fuse", ctypes.c_ulong(0), options.encode()) != 0:
            raise OSError(ctypes.get_errno(), "FUSE can't be mounted", str(path))

    def serve_request(self) -> bool:
        """Returns false once the file is unmounted."""
        try:
            os.readv(self.connection, [self._buffer])
        except BlockingIOError:
            return True
        except OSError as error:
            if error.errno == errno.ENODEV:
                return False
            raise

        length, opcode, request_id = REQUEST_HEADER.unpack_from(self._buffer)
        if opcode in WITHOUT_REPLY:
            return True
        reply = self._answer(opcode, self._buffer[REQUEST_HEADER.size : length])
        status = -errno.ENOSYS if reply is None else 0
        body = reply or b""
        # The kernel no longer knows a request whose caller was killed.
        with contextlib.suppress(FileNotFoundError):
            os.writev(self.connection, [REPLY_HEADER.pack(REPLY_HEADER.size + len(body), status, request_id), body])
        return True

    def _answer(self, opcode: int, request: memoryview) -> bytes | None:
        """Returns None for a request that is not supported."""
        match opcode:
            case Opcode.WRITE:
                offset, size = TRANSFER.unpack_from(request)
                self._cache.write(offset, bytes(request[TRANSFER.size :]))
                return WRITE_REPLY.pack(size)
            case Opcode.FSYNC:
                self._on_fsync()
                return b""
            case Opcode.READ:
                offset, size = TRANSFER.unpack_from(request)
                return self._cache.read(offset, size)
            case Opcode.INIT:
                flags = FUSE_BIG_WRITES | FUSE_MAX_PAGES
                return INIT_REPLY.pack(*PROTOCOL_VERSION, flags, WRITE_BYTES_MAX, WRITE_BYTES_MAX // BLOCK_BYTES)
            case Opcode.GETATTR | Opcode.SETATTR:
                return ATTRIBUTES_REPLY.pack(3600, 1, self._size_bytes, self._size_bytes // SECTOR_BYTES, FILE_MODE, 1)
            case Opcode.OPEN:
                self.open_count += 1
                # The page cache would keep writes that a power cut has undone.
                return OPEN_REPLY.pack(FOPEN_DIRECT_IO)
            case Opcode.RELEASE:
                self.open_count -= 1
                return b""
            case Opcode.FLUSH:
                # FUSE sends this when a descriptor is closed. It is not a flush of the disk.
                return b""
            case Opcode.STATFS:
                return STATFS_REPLY.pack(BLOCK_BYTES)
            case _:
                return None
