"""An admission plugin that misbehaves, or uses WASI or the host calls, as the first operation's key says."""

import time
from dataclasses import astuple

from kuorum_sdk import export
from kuorum_sdk.admission import Admission, Allow, DeleteOp, LeaseGrantOp, PutOp, Request, Verdict, Warn
from kuorum_sdk.host import backup_status, calendar, kv_read, log, metrics, request_values


@export
class Probe(Admission):
    def check(self, request: Request) -> Verdict:
        if not request.ops or isinstance(request.ops[0], LeaseGrantOp):
            return Allow()
        match request.ops[0].key:
            case b"/loop":
                while True:
                    pass
            case b"/memory":
                blocks = []
                while True:
                    blocks.append(bytes(64 << 20))
            case b"/recursion":
                recurse()
            case b"/flood":
                while True:
                    print("flood " * 100)
            case b"/block":
                time.sleep(3600)
            case b"/panic":
                raise RuntimeError("boom")
            case b"/wasi":
                print("hello from the plugin")
                return Warn(f"{time.time_ns() // 1_000_000} {'false' if can_open('plugin.toml') else 'true'}")
            case b"/host":
                limit = kv_read.get(b"/limits/a")
                log.info("read the limit", key="/limits/a")
                metrics.count("reads")
                return Warn(f"{limit.value.decode() if limit else ''} {len(request_values.read(0))}")
            case b"/local":
                return show(*astuple(calendar.local(request_values.read(0).decode(), request.ctx.now_ms)))
            case b"/within":
                return show(calendar.within(request_values.read(0).decode(), request.ctx.now_ms))
            case b"/backup":
                backup = backup_status.last_verified()
                return show(*astuple(backup)) if backup else Warn("none")
            case b"/touches":
                return show(*(op.touches(request_values.read(0)) for op in request.ops[1:]))
            case b"/request":
                return show(*fields(request))
        return Allow()


def fields(request: Request) -> list[object]:
    found = [*astuple(request.ctx)[:-1], request.user, *request.roles, request.cert_cn, request.peer]
    found += [request.conditional, *astuple(request.space)]
    for op in request.ops:
        if isinstance(op, PutOp):
            found += [op.key.decode(), op.value_bytes, op.lease, op.prev_kv]
        elif isinstance(op, DeleteOp):
            found += [op.key.decode(), (op.range_end or b"").decode()]
    return found


def show(*values: object) -> Warn:
    return Warn(" ".join(map(str, values)).lower())


def recurse() -> int:
    return recurse() + 1


def can_open(path: str) -> bool:
    try:
        with open(path, "rb"):
            return True
    except OSError:
        return False
