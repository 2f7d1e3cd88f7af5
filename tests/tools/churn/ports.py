"""Ports that stay free while a member is down.

The system may give an ephemeral port, as from `kuorum.free_port`, to any outgoing connection in that time. So these ports
lie below the ephemeral range. As in tests/harness/ports.rs, a process claims a block of them with a UDP socket on the
block's first number, which lets the checker run beside other tests.
"""

import socket
from collections.abc import Iterator

LOWEST_PORT = 10_240
FIRST_EPHEMERAL_PORT = 32_768
BLOCK_PORTS = 64


def free_ports() -> Iterator[int]:
    """The blocks stay claimed as long as the iterator exists."""
    claims = []
    for first in range(LOWEST_PORT, FIRST_EPHEMERAL_PORT, BLOCK_PORTS):
        claim = try_bind(socket.SOCK_DGRAM, first)
        if claim is None:
            continue
        claims.append(claim)
        for port in range(first, first + BLOCK_PORTS):
            if listener := try_bind(socket.SOCK_STREAM, port):
                listener.close()
                yield port
    raise RuntimeError(f"no port is left from {LOWEST_PORT} to {FIRST_EPHEMERAL_PORT}")


def try_bind(kind: socket.SocketKind, port: int) -> socket.socket | None:
    bound = socket.socket(type=kind)
    try:
        bound.bind(("127.0.0.1", port))
    except OSError:
        bound.close()
        return None
    return bound
