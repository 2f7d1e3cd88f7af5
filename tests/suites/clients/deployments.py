#!/usr/bin/env python3
"""Runs the image of KUORUM_BIN under kubeadm, and the Helm chart on that kube-apiserver with the real controllers.

PREVIOUS is the commit of the last release, and PREVIOUS_BIN its binary. The arguments choose checks; by default all run.
Everything runs in namespaces of its own, and ends with the script.
"""

import base64
import itertools
import json
import os
import shutil
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from pathlib import Path

from kubeadm import WAIT_SECONDS_MAX, check_kubeadm, start_control_plane
from kubelet import Kubelet, Object, api, claim_path
from kuorum import NO_CLOUD_IDENTITY, Process, wait_for
from packages import WORKSPACE, build, only, run, unpack_image

TOOLS = ["etcd", "etcdctl", "helm", "ip", "kube-apiserver", "kube-controller-manager", "kubeadm", "kubectl", "openssl", "umoci", "unshare"]
CHECKS = ["kubeadm", "helm", "template"]
VALUES = "--set=tls.secret=tls,backup.claim=backups"
# A user that the image does not know, as OpenShift assigns one.
ANY_USER = ",".join(f"podSecurityContext.{field}=1000700000" for field in ["runAsUser", "runAsGroup", "fsGroup"])
LABELS = "app.kubernetes.io/name=kuorum,app.kubernetes.io/instance=kuorum"


def refused(reason: str, *command: str | Path) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode != 0 and reason in done.stderr, f"{command}: {done.stderr}"
    print(f"refused: {command[-1]}")


def create_inputs() -> None:
    """Creates what a user does before the install, and the host names that the Services would."""
    key = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc"]
    run(*key, "-subj", "/CN=ca", "-keyout", "ca.key", "-out", "ca.crt")
    names = "DNS:kuorum.default.svc.cluster.local,DNS:*.kuorum-members.default.svc.cluster.local"
    extensions = ["-addext", "basicConstraints=CA:FALSE", "-addext", f"subjectAltName={names}"]
    run(*key, *extensions, "-subj", "/CN=kuorum", "-CA", "ca.crt", "-CAkey", "ca.key", "-keyout", "tls.key", "-out", "tls.crt")
    run("kubectl", "create", "secret", "generic", "tls", "--from-file=tls.crt,tls.key,ca.crt")
    run("kubectl", "label", "namespace", "default", "pod-security.kubernetes.io/warn=restricted")
    for name, mode in [("backups", "ReadWriteMany"), ("single", "ReadWriteOnce")]:
        spec = {"accessModes": [mode], "resources": {"requests": {"storage": "1Gi"}}}
        claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec}
        Path("claim.json").write_text(json.dumps(claim))
        run("kubectl", "create", "-f", "claim.json")
    hosts = "".join(f"127.0.1.{n + 1} kuorum-{n}.kuorum-members.default.svc.cluster.local\n" for n in range(7))
    for image in Path("images").iterdir():
        (image / "etc/hosts").write_text(f"{hosts}127.0.1.1 kuorum.default.svc.cluster.local\n")
    run("mount", "--bind", "image/rootfs/etc/hosts", "/etc/hosts")


class Release:
    """The chart's cluster, under a writer."""

    def __init__(self, chart: Path) -> None:
        self.chart, self.kubelet = chart, Kubelet()
        self.tls = ssl.create_default_context(cafile="ca.crt")
        self.tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        self.tls.load_cert_chain("tls.crt", "tls.key")
        # The time of each acknowledged key.
        self.written: dict[str, float] = {}
        self.checked = time.monotonic()
        threading.Thread(target=self.write, daemon=True).start()

    def call(self, number: int, method: str, seconds: float = 10, **request: object) -> Object:
        url = f"https://kuorum-{number}.kuorum-members.default.svc.cluster.local:2379/v3/{method}"
        try:
            with urllib.request.urlopen(url, json.dumps(request).encode(), seconds, context=self.tls) as response:
                return dict(json.load(response))
        except OSError:
            return {}

    def write(self) -> None:
        member = 0
        for number in itertools.count():
            key = base64.b64encode(b"%d" % number).decode()
            if self.call(member, "kv/put", 1, key=key):
                self.written[key] = time.monotonic()
            else:
                member = (member + 1) % 3
            time.sleep(0.05)

    def settles(self, what: str, count: int = 3) -> None:
        """Waits for this many voters in updated pods. Each must have every acknowledged key."""

        def is_settled() -> bool:
            found = json.loads(run("kubectl", "get", "statefulset", "kuorum", "-o", "json"))
            counts = {found["status"].get(field) for field in ["replicas", "readyReplicas", "updatedReplicas"]}
            if counts != {count} or found["status"]["observedGeneration"] != found["metadata"]["generation"]:
                return False
            lists = (self.call(n, "cluster/member/list", linearizable=True).get("members", []) for n in range(count))
            return all([member.get("isLearner") for member in members] == [None] * count for members in lists)

        wait_for(what, is_settled, WAIT_SECONDS_MAX)
        self.commits()
        written = self.written.copy()
        for number in range(count):
            kept = self.call(number, "kv/range", key="AA==", range_end="AA==")["kvs"]
            assert written.keys() <= {kv["key"] for kv in kept}, f"kuorum-{number} has lost writes"
        times = [self.checked, *(at for at in written.values() if at > self.checked)]
        print(f"         all {len(written)} writes are there; the longest pause was {max(b - a for a, b in itertools.pairwise(times)):.1f} s")
        self.checked = times[-1]

    def commits(self) -> None:
        count = len(self.written)
        wait_for("writes commit", lambda: len(self.written) > count + 10, WAIT_SECONDS_MAX)

    def upgrade(self, *values: str) -> list[str | Path]:
        return ["helm", "upgrade", "kuorum", self.chart, VALUES, *(f"--set={value}" for value in values)]

    def apply(self, *values: str) -> list[str]:
        Path("rendered.yaml").write_text(run("helm", "template", "--no-hooks", *self.upgrade(ANY_USER, *values)[2:]))
        return ["kubectl", "apply", "-f", "rendered.yaml"]

    def execute(self, command: str) -> None:
        """Like `kubectl exec` in the first pod."""
        assert self.kubelet.pods["kuorum-0"].start("exec", command.split()).running.wait() == 0, Path("exec.log").read_text()

    def take_down(self, name: str) -> None:
        self.kubelet.down.add(name)
        wait_for(f"{name} is down", lambda: api(f"pods/{name}")["status"]["conditions"][0]["status"] == "False", WAIT_SECONDS_MAX)

    def destroy(self, *uninstall: str) -> None:
        """Takes a last backup, and deletes the volumes."""
        saved = self.written.copy()
        self.execute("kuorum backup now")
        run(*uninstall)
        wait_for("all pods have stopped", lambda: not api("pods")["items"], WAIT_SECONDS_MAX)
        run("kubectl", "delete", "pvc", "-l", LABELS)
        self.written = saved


def logs(name: str, words: str) -> None:
    log = Path(f"{name}.log")
    start = log.stat().st_size
    wait_for(f"{name} logs: {words}", lambda: words.encode() in log.read_bytes()[start:], WAIT_SECONDS_MAX)


def check_dry_runs(chart: Path) -> None:
    for values in ["--set=replicas=1", VALUES, "--set=backup.credentialsSecret=s3,auth.rootSecret=root,replicas=5"]:
        run("helm", "lint", "--strict", chart, values)
        Path("rendered.yaml").write_text(run("helm", "template", "kuorum", chart, values))
        run("kubectl", "apply", "--dry-run=server", "--warnings-as-errors", "-f", "rendered.yaml")
    for reason, values in [
        ("replicas", "replicas=2"),
        ("replica", "replica=5"),
        ("ReadWriteMany", "backup.claim=single"),
        ("backups are off", "extraArgs={--backup-keep=1d}"),
        ("override", "extraArgs={--initial-cluster-state=new}"),
        ("of its own", "extraArgs={--force-new-cluster}"),
    ]:
        refused(reason, "helm", "install", "kuorum", chart, f"--set={values}")


def check_helm(release: Release) -> None:
    check_dry_runs(release.chart)
    run("helm", "install", "kuorum", "node/packaging/chart", VALUES, "--set=image.tag=previous", "--wait")
    release.settles("the last release's chart serves")
    refused("replicas=3 first", *release.upgrade("replicas=1"))
    run(*release.apply(), "--dry-run=server")
    assert "kuorum upgrade finalize" in run(*release.upgrade(), "--wait")
    release.settles("it is upgraded to this chart")
    release.execute("kuorum upgrade finalize")
    release.execute("etcdctl alarm disarm --endpoints=https://kuorum.default.svc.cluster.local:2379")
    refused("cannot change", *release.upgrade("tls.secret="))
    refused("only a new one", *release.upgrade("restore.from=/backups"))
    refused("--cascade=orphan", *release.upgrade("storage.size=9Gi"))
    refused("both at once", *release.upgrade("replicas=1,podAnnotations.a=b"))
    for count in [5, 3]:
        run(*release.upgrade(f"replicas={count}"))
        release.settles(f"it has {count} members", count)
    run(*release.upgrade("replicas=1"))
    release.settles("it has one member", 1)
    refused("helm rollback", *release.upgrade("podAnnotations.a=b"))
    refused("nameOverride cannot change", *release.upgrade("nameOverride=other"))
    run("helm", "rollback", "kuorum")
    release.settles("a rollback has grown it")
    for number in range(3):
        release.take_down(name := f"kuorum-{number}")
        shutil.rmtree(claim_path(f"data-{name}"))
        release.kubelet.down.clear()
        release.settles(f"{name} is back after the loss of its volume")
    release.take_down("kuorum-0")
    for values in ["podAnnotations.a=b", "replicas=1"]:
        refused("kuorum-0 is not ready", *release.upgrade(values))
    with min(claim_path("data-kuorum-0").glob("data/member/wal/*.wal")).open("r+b") as segment:
        segment.write(b"rot" * 20)
    release.kubelet.down.clear()
    release.settles("kuorum-0 is back after the corruption of its WAL")
    run(*release.upgrade("replicas=5"))
    release.settles("two pods with old volumes have joined", 5)
    run("kubectl", "delete", "statefulset", "kuorum", "--cascade=orphan")
    run(*release.upgrade("replicas=5,storage.size=9Gi"))
    release.settles("storage.size has changed", 5)

    release.destroy("helm", "uninstall", "kuorum")
    refused("has run before", "helm", "install", "kuorum", release.chart, VALUES)
    run("kubectl", "delete", "configmap", "kuorum-formed")
    run("helm", "install", "kuorum", release.chart, VALUES, "--set=restore.from=/backups", "--wait")
    release.settles("Helm has restored it")
    release.destroy("helm", "uninstall", "kuorum")
    run("kubectl", "delete", "configmap", "kuorum-formed")
    shutil.rmtree(claim_path("backups"))
    release.written = {}


def check_template(release: Release) -> None:
    """Without hooks and lookups, as with Argo CD."""
    for count in [3, 1, 5]:
        run(*release.apply(f"replicas={count}"))
        release.settles(f"it has {count} members", count)
    run(*release.apply("podAnnotations.a=b,podLabels.c=d,extraEnv[0].name=ETCD_LOG_LEVEL,extraEnv[0].value=info"))
    release.settles("it has shrunk and restarted at once")
    refused("updates to statefulset spec", *release.apply("tls.secret="), "--dry-run=server")
    release.take_down("kuorum-0")
    run(*release.apply())
    logs("kuorum-2", "the stop waits")
    release.commits()
    release.kubelet.down.clear()
    release.settles("the upgrade has waited for the pod that was down")

    release.destroy("kubectl", "delete", "-f", "rendered.yaml")
    run(*release.apply())
    logs("kuorum-0", "this cluster has backups")
    run("kubectl", "delete", "-f", "rendered.yaml")
    wait_for("the waiting pods have stopped", lambda: not api("pods")["items"], WAIT_SECONDS_MAX)
    # The manual of an earlier release asked for this.
    run("kubectl", "create", "configmap", "kuorum-formed", "--from-literal=ETCD_INITIAL_CLUSTER_STATE=existing")
    release.kubelet.down.add("kuorum-2")
    run(*release.apply("restore.from=/backups"))
    for _ in range(3):
        logs("kuorum-0", "waiting for a running member")
    release.kubelet.down.clear()
    release.settles("it is restored, with a late pod")


def check_all(checks: list[str]) -> None:
    run("ip", "link", "set", "lo", "up")
    # kubeadm writes to /etc/kubernetes and /var/lib/etcd. Overlays keep that from this machine.
    for directory in ["/etc", "/var/lib"]:
        upper, work = (tempfile.mkdtemp(dir=Path.cwd()) for _ in range(2))
        os.chmod(upper, 0o755)
        run("mount", "-t", "overlay", "overlay", "-o", f"lowerdir={directory},upperdir={upper},workdir={work}", directory)
    for directory in ["/etc/kubernetes", "/var/lib/etcd"]:
        run("mount", "--mkdir", "-t", "tmpfs", "tmpfs", directory)
    tag = run("umoci", "list", "--layout", "image.layout").strip()
    Path("images").mkdir()
    for name, root in [(tag, "image/rootfs"), (f"{tag}.1", "image/rootfs"), ("previous", "previous")]:
        Path("images", name).symlink_to(Path(root).resolve())
    first = start_control_plane(tag)
    if "kubeadm" in checks:
        check_kubeadm(first, f"{tag}.1")
    controllers = "--controllers=statefulset,job,garbagecollector,serviceaccount,pvc-protection"
    flags = [controllers, f"--kubeconfig={os.environ['KUBECONFIG']}", "--leader-elect=false", "--secure-port=0"]
    Process(["kube-controller-manager", *flags], "kube-controller-manager.log")
    create_inputs()
    release = Release(only(Path("packages"), "*.tgz"))
    for name, check in [("helm", check_helm), ("template", check_template)]:
        if name in checks:
            check(release)


def prepare(scratch: Path) -> None:
    """Makes the images and the charts, which may need the network."""
    build(scratch / "packages")
    shutil.copytree(unpack_image(scratch / "packages", scratch / "image"), scratch / "previous", symlinks=True)
    shutil.copy(os.environ["PREVIOUS_BIN"], scratch / "previous/usr/local/bin/kuorum")
    run("git", "archive", "--output", scratch / "chart.tar", os.environ["PREVIOUS"], "node/packaging/chart", cwd=WORKSPACE)
    run("tar", "-xf", "chart.tar", cwd=scratch)


def main() -> None:
    if sys.argv[1:2] == ["--isolated"] and os.getpid() == 1:
        check_all(sys.argv[2:] or CHECKS)
        return
    if not set(sys.argv[1:]) <= set(CHECKS):
        sys.exit(f"the checks are: {', '.join(CHECKS)}")
    if missing := [tool for tool in TOOLS if not shutil.which(tool)]:
        sys.exit(f"these programs must be in PATH: {', '.join(missing)}")
    if os.getuid():
        sys.exit("this check mounts file systems, and must run as root")
    scratch = tempfile.mkdtemp()
    prepare(Path(scratch))
    env = {"PATH": os.environ["PATH"], "HOME": scratch, "PYTHONUNBUFFERED": "1", **NO_CLOUD_IDENTITY}
    isolate = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
    script = [sys.executable, os.path.abspath(__file__), "--isolated", *sys.argv[1:]]
    if subprocess.run([*isolate, *script], cwd=scratch, env=env, check=False).returncode:
        sys.exit(f"FAILED: the logs are in {scratch}")
    shutil.rmtree(scratch)
    print("ok")


if __name__ == "__main__":
    main()
