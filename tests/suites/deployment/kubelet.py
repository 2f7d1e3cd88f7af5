"""The parts of a stand-in for the kubelet, for a second node. A pod is a chroot of its image."""

import json
import shutil
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

from kuorum import NO_CLOUD_IDENTITY, Process

# The address of `kubectl proxy`.
API = "http://127.0.0.1:8001/api/v1/"

Object = dict[str, Any]


def is_ok(url: str, seconds: float = 5) -> bool:
    try:
        urllib.request.urlopen(url, timeout=seconds).close()
    except OSError:
        return False
    return True


def api(path: str, method: str = "GET", body: Object | None = None, namespace: str = "default") -> Object:
    """Returns {} for an object that is missing or has changed."""
    kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
    url = f"{API}namespaces/{namespace}/{path}" if namespace else API + path
    request = urllib.request.Request(url, json.dumps(body).encode() if body else None, {"Content-Type": kind}, method=method)
    try:
        with urllib.request.urlopen(request, timeout=60) as response:
            return dict(json.load(response))
    except urllib.error.HTTPError as error:
        if error.code in [404, 409]:
            return {}
        raise


def contain(name: str, image: str, command: list[str], mounts: dict[str, Path], user: int, env: dict[str, str]) -> Process:
    """Starts a command in an image, which is read-only. The directory `images` has a link for each tag."""
    root = Path("images", image.split(":")[1]).resolve(strict=True)
    steps = [f"mount --bind {root} {root}", f"mount -t proc proc {root}/proc", f"mount --rbind /dev {root}/dev"]
    steps += [f"mkdir -p {root}{target} && mount --bind {source} {root}{target}" for target, source in mounts.items()]
    steps += [f"mount -o remount,bind,ro {root}", 'exec "$@"']
    variables = [f"{key}={value}" for key, value in {"PATH": "/usr/local/bin", **NO_CLOUD_IDENTITY, **env}.items()]
    enter = ["env", "-i", *variables, shutil.which("chroot"), f"--userspec={user}:{user}", root]
    return Process(["unshare", "--mount", "sh", "-c", " && ".join(steps), "sh", *enter, *command], f"{name}.log")
