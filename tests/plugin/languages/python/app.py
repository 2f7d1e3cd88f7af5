"""An admission plugin that misbehaves, or uses WASI or the host calls, as the first operation's key says."""

import time

from kuorum_sdk import export
from kuorum_sdk.admission import Admission, Allow, LeaseGrantOp, Request, Verdict, Warn
from kuorum_sdk.host import kv_read, log, metrics, request_values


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
        return Allow()


def recurse() -> int:
    return recurse() + 1


def can_open(path: str) -> bool:
    try:
        with open(path, "rb"):
            return True
    except OSError:
        return False
