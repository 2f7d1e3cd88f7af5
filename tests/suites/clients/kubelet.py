"""A stand-in for the kubelet and the scheduler. A pod is a chroot of its image, with a loopback address in place of 0.0.0.0."""

import base64
import contextlib
import json
import os
import re
import shutil
import threading
import time
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

from kuorum import NO_CLOUD_IDENTITY, Process

# The address of `kubectl proxy`.
API = "http://127.0.0.1:8001/api/v1/"
# A kubelet takes up to two minutes to update a mounted ConfigMap.
REFRESH_SECONDS = 8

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


def claim_path(name: str) -> Path:
    return Path("volumes", api(f"persistentvolumeclaims/{name}")["metadata"]["uid"])


class Pod:
    def __init__(self, pod: Object) -> None:
        self.name, self.uid, self.spec = pod["metadata"]["name"], pod["metadata"]["uid"], pod["spec"]
        (self.container,) = self.spec["containers"]
        self.address = f"127.0.1.{int(pod['metadata']['labels'].get('apps.kubernetes.io/pod-index', 99)) + 1}"
        self.process: Process | None = None
        self.refreshed = 0.0

    def fill(self, volume: Object) -> Path:
        claim = volume.get("persistentVolumeClaim")
        path = claim_path(claim["claimName"]) if claim else Path("volumes", self.uid, volume["name"])
        path.mkdir(parents=True, exist_ok=True)
        os.chown(path, 0, self.spec["securityContext"]["fsGroup"])
        path.chmod(0o2770)
        for item in volume.get("secret", {}).get("items", []):
            (path / item["path"]).write_bytes(base64.b64decode(api(f"secrets/{volume['secret']['secretName']}")["data"][item["key"]]))
            (path / item["path"]).chmod(volume["secret"]["defaultMode"])
        if "configMap" in volume:
            self.refreshed = time.monotonic()
            for key, text in api(f"configmaps/{volume['configMap']['name']}")["data"].items():
                (path / "new").write_text(text)
                (path / "new").rename(path / key)
        return path

    def start(self, log: str, command: list[str]) -> Process:
        volumes = {volume["name"]: self.fill(volume) for volume in self.spec.get("volumes", [])}
        mounts = {mount["mountPath"]: volumes[mount["name"]] for mount in self.container.get("volumeMounts", [])}
        env: dict[str, str] = {}

        def expand(text: str) -> str:
            return re.sub(r"\$\((\w+)\)", lambda found: env[found[1]], text).replace("0.0.0.0", self.address)

        for source in self.container.get("envFrom", []):
            found = api(f"configmaps/{source['configMapRef']['name']}")
            env |= found["data"] if found or not source["configMapRef"].get("optional") else {}
        for variable in self.container["env"]:
            env[variable["name"]] = expand(variable["value"]) if "value" in variable else self.name
        return contain(log, self.container["image"], list(map(expand, command)), mounts, self.spec["securityContext"]["runAsUser"], env)

    def is_running(self) -> bool:
        return self.process is not None and self.process.running.poll() is None

    def step(self, is_down: bool) -> Object:
        """Returns the pod's status."""
        if self.process and is_down and self.is_running():
            self.process.kill()
        if self.process and not self.is_running() and self.spec["restartPolicy"] == "Never":
            return {"phase": "Failed" if self.process.running.returncode else "Succeeded"}
        # A ConfigMap or a claim may be missing.
        with contextlib.suppress(KeyError):
            if not self.is_running() and not is_down:
                self.process = self.start(self.name, self.container["command"] + self.container["args"])
            for volume in self.spec.get("volumes", []):
                if "configMap" in volume and time.monotonic() > self.refreshed + REFRESH_SECONDS:
                    self.fill(volume)
        probe = self.container.get("readinessProbe")
        is_ready = bool(probe) and is_ok(f"http://{self.address}:2381{probe['httpGet']['path']}", probe["timeoutSeconds"])
        return {"phase": "Running", "conditions": [{"type": "Ready", "status": str(is_ready)}]}


class Kubelet:
    """Runs the pods of the namespace `default`, except those named in `down`."""

    def __init__(self) -> None:
        self.down: set[str] = set()
        self.pods: dict[str, Pod] = {}
        threading.Thread(target=self.schedule, daemon=True).start()

    def schedule(self) -> None:
        while True:
            for pod in map(Pod, api("pods?fieldSelector=spec.nodeName=")["items"]):
                if api(f"pods/{pod.name}/binding", "POST", {"metadata": {"name": pod.name}, "target": {"name": "node1"}}):
                    self.pods[pod.name] = pod
                    threading.Thread(target=self.run, args=[pod], daemon=True).start()
            time.sleep(0.5)

    def run(self, pod: Pod) -> None:
        reported = None
        while (found := api(f"pods/{pod.name}")) and "deletionTimestamp" not in found["metadata"]:
            if (status := pod.step(pod.name in self.down)) != reported:
                api(f"pods/{pod.name}/status", "PATCH", {"status": (reported := status)})
            time.sleep(0.5)
        if pod.process:
            pod.process.running.terminate()
            pod.process.running.wait(pod.spec["terminationGracePeriodSeconds"])
        api(f"pods/{pod.name}", "DELETE", {"gracePeriodSeconds": 0, "preconditions": {"uid": pod.uid}})
