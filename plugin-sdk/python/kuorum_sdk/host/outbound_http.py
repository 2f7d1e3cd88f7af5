"""HTTP requests to the servers that the operator grants by name, for backup targets. The host adds credentials."""

from dataclasses import dataclass, field, replace
from typing import cast

from ._calls import Errors, connect, host_call

# The same delay as in the Rust SDK.
RETRY_MS = 5000

ERRORS: Errors = {
    "denied": ("a request that no grant covers", None),
    "dns": ("the name of the server can't be resolved", RETRY_MS),
    "connect": ("no connection to the server", RETRY_MS),
    "tls": ("TLS with the server fails", RETRY_MS),
    "timeout": ("the server does not answer in time", RETRY_MS),
    "too-large": ("a request or an answer is larger than the host hands over", None),
    "protocol": ("the server does not speak HTTP", RETRY_MS),
}


@dataclass
class Request:
    grant: str
    method: str
    path: str
    headers: list[tuple[str, str]] = field(default_factory=list)
    body: bytes = b""


@dataclass
class Response:
    status: int
    headers: list[tuple[str, str]] = field(default_factory=list)
    body: bytes = b""


_raw = connect(__name__)


@host_call(ERRORS)
def send(request: Request) -> Response:
    """Returns the response, whatever its status. It has up to 4 MiB."""
    headers = [(str(name), str(value)) for name, value in request.headers]
    return cast(Response, _raw.send(replace(request, headers=headers)))
