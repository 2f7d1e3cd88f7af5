#!/usr/bin/env python3
"""Runs the image of KUORUM_BIN from kubeadm's manifest, a kube-apiserver on that, and the Helm chart on the kube-apiserver.

This script stands in for the kubelet and the controllers. A pod is a chroot with a loopback address, which replaces 0.0.0.0.
Everything runs in namespaces of its own, and ends with the script.
"""

import base64
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import urllib.request
from pathlib import Path
from typing import Any

from kuorum import Process, wait_for
from packages import build, only, run, unpack_image

TOOLS = ["etcdctl", "helm", "ip", "kube-apiserver", "kubeadm", "kubectl", "openssl", "umoci", "unshare"]
# kubeadm refuses 127.0.0.1. This address is on the loopback interface of the script's network namespace.
NODE = "192.0.2.1"
PKI = "/etc/kubernetes/pki"
WAIT_SECONDS_MAX = 120
VALUES = "--set=tls.secret=tls,backup.claim=backups"

Object = dict[str, Any]


def is_ok(url: str) -> bool:
    try:
        urllib.request.urlopen(url, timeout=5).close()
    except OSError:
        return False
    return True


def succeeds(*command: str) -> bool:
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


def refused(reason: str, *command: str | Path) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode != 0 and reason in done.stderr, f"{command}: {done.stderr}"
    print(f"refused: {command[-1]}")


def get(kind: str, name: str) -> Object:
    found: Object = json.loads(run("kubectl", "get", kind, name, "--ignore-not-found", "-o", "json") or "{}")
    return found


def contain(name: str, command: list[str], mounts: dict[str, Path], user: int, env: dict[str, str]) -> Process:
    """Starts a command in the image, which is read-only."""
    root = Path("image/rootfs").resolve()
    steps = [f"mount --bind {root} {root}", f"mount -t proc proc {root}/proc", f"mount --rbind /dev {root}/dev"]
    steps += [f"mkdir -p {root}{target} && mount --bind {source} {root}{target}" for target, source in mounts.items()]
    steps += [f"mount -o remount,bind,ro {root}", 'exec "$@"']
    variables = [f"{key}={value}" for key, value in {"PATH": "/usr/local/bin", **env}.items()]
    enter = ["env", "-i", *variables, shutil.which("chroot"), f"--userspec={user}:{user}", root]
    Path(f"{name}.log").unlink(missing_ok=True)
    return Process(["unshare", "--mount", "sh", "-c", " && ".join(steps), "sh", *enter, *command], f"{name}.log")


def start_control_plane(tag: str) -> None:
    Path("kubeadm.yaml").write_text(
        f"apiVersion: kubeadm.k8s.io/v1beta4\nkind: InitConfiguration\nlocalAPIEndpoint: {{advertiseAddress: {NODE}}}\n"
        "nodeRegistration: {name: node, criSocket: 'unix:///none'}\n---\n"
        "apiVersion: kubeadm.k8s.io/v1beta4\nkind: ClusterConfiguration\n"
        f"kubernetesVersion: {run('kubeadm', 'version', '-o', 'short').strip()}\n"
        f"etcd: {{local: {{imageRepository: localhost/kuorum, imageTag: {tag}}}}}\n"
    )
    for phase in ["certs all", "kubeconfig super-admin", "etcd local", "control-plane apiserver"]:
        run("kubeadm", "init", "phase", *phase.split(), "--config=kubeadm.yaml")
    os.environ["KUBECONFIG"] = "/etc/kubernetes/super-admin.conf"
    as_json = ["kubectl", "label", "--local", "a=b", "-o", "json", "-f"]
    etcd, server = (
        json.loads(run(*as_json, f"/etc/kubernetes/manifests/{name}.yaml"))["spec"]["containers"][0]
        for name in ["etcd", "kube-apiserver"]
    )
    assert etcd["image"] == f"localhost/kuorum/etcd:{tag}"
    Path("etcd").mkdir(0o700)
    contain("etcd", etcd["command"], {"/var/lib/etcd": Path("etcd"), f"{PKI}/etcd": Path(f"{PKI}/etcd")}, 0, {})
    probes = [f"http://127.0.0.1:2381{etcd[f'{kind}Probe']['httpGet']['path']}" for kind in ["startup", "liveness"]]
    wait_for("kubeadm's probes pass", lambda: all(map(is_ok, probes)), WAIT_SECONDS_MAX)
    Process(server["command"], "kube-apiserver.log")
    wait_for("kube-apiserver serves from it", lambda: succeeds("kubectl", "get", "--raw=/readyz"), WAIT_SECONDS_MAX)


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
    hosts = "".join(f"127.0.1.{n + 1} kuorum-{n}.kuorum-members.default.svc.cluster.local\n" for n in range(3))
    Path("image/rootfs/etc/hosts").write_text(f"{hosts}127.0.1.1 kuorum.default.svc.cluster.local\n")
    run("mount", "--bind", "image/rootfs/etc/hosts", "/etc/hosts")


def start_pod(name: str, spec: Object, address: str = "") -> Process:
    (container,) = spec["containers"]
    user = spec["securityContext"]["runAsUser"]
    volumes = {volume["name"]: volume for volume in spec["volumes"]}
    mounts = {}
    for mount in container["volumeMounts"]:
        volume = volumes.get(mount["name"], {})
        path = Path("volumes", volume.get("persistentVolumeClaim", {}).get("claimName", f"{mount['name']}-{name}"))
        path.mkdir(parents=True, exist_ok=True)
        os.chown(path, 0, spec["securityContext"]["fsGroup"])
        path.chmod(0o2770)
        for item in volume.get("secret", {}).get("items", []):
            content = get("secret", volume["secret"]["secretName"])["data"][item["key"]]
            (path / item["path"]).write_bytes(base64.b64decode(content))
            (path / item["path"]).chmod(volume["secret"]["defaultMode"])
        mounts[mount["mountPath"]] = path
    env: dict[str, str] = {}

    def expand(text: str) -> str:
        return re.sub(r"\$\((\w+)\)", lambda found: env[found[1]], text).replace("0.0.0.0", address)

    for source in container.get("envFrom", []):
        env |= get("configmap", source["configMapRef"]["name"]).get("data", {})
    for variable in container["env"]:
        env[variable["name"]] = expand(variable["value"]) if "value" in variable else name
    return contain(name, [*container["command"], *map(expand, container["args"])], mounts, user, env)


def start_member(number: int) -> Process:
    spec = get("statefulset", "kuorum")["spec"]["template"]["spec"]
    return start_pod(f"kuorum-{number}", spec, f"127.0.1.{number + 1}")


def wait_until_ready() -> None:
    urls = [f"http://127.0.1.{n + 1}:2381/{probe}" for n in range(3) for probe in ["livez", "readyz"]]
    wait_for("three members pass their probes", lambda: all(map(is_ok, urls)), WAIT_SECONDS_MAX)


def run_job(name: str) -> None:
    job = wait_for(f"Helm creates the job {name}", lambda: get("job", name), WAIT_SECONDS_MAX)
    assert start_pod(name, job["spec"]["template"]["spec"]).running.wait() == 0, Path(f"{name}.log").read_text()
    time = job["metadata"]["creationTimestamp"]
    conditions = [{"type": kind, "status": "True"} for kind in ["SuccessCriteriaMet", "Complete"]]
    status = {"status": {"startTime": time, "completionTime": time, "succeeded": 1, "conditions": conditions}}
    run("kubectl", "patch", "job", name, "--subresource=status", "--type=merge", "-p", json.dumps(status))


def install(chart: Path, values: str) -> list[Process]:
    helm = Process(["helm", "install", "kuorum", chart, values], "helm.log")
    wait_for("Helm creates the StatefulSet", lambda: get("statefulset", "kuorum"), WAIT_SECONDS_MAX)
    members = [start_member(0)]
    wait_for("a member without a quorum is live", lambda: is_ok("http://127.0.1.1:2381/livez"), WAIT_SECONDS_MAX)
    assert not is_ok("http://127.0.1.1:2381/readyz")
    members += [start_member(1), start_member(2)]
    wait_until_ready()
    run_job("kuorum-serves")
    run_job("kuorum-backup")
    assert helm.running.wait(WAIT_SECONDS_MAX) == 0, Path("helm.log").read_text()
    return members


def etcdctl(number: int) -> list[str]:
    endpoint = f"https://kuorum-{number}.kuorum-members.default.svc.cluster.local:2379"
    return ["etcdctl", f"--endpoints={endpoint}", "--cacert=ca.crt", "--cert=tls.crt", "--key=tls.key"]


def check_greeting(number: int) -> None:
    assert run(*etcdctl(number), "get", "greeting") == "greeting\nhello\n"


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


def check_upgrades(chart: Path) -> None:
    for values in ["--set=replicas=5", "--set=tls.secret="]:
        refused("cannot change", "helm", "upgrade", "kuorum", chart, VALUES, values)
    refused("only a new one", "helm", "upgrade", "kuorum", chart, VALUES, "--set=restore.from=/backups")
    Path("rendered.yaml").write_text(run("helm", "template", "kuorum", chart, VALUES, "--set=replicas=5"))
    refused("updates to statefulset spec", "kubectl", "apply", "--dry-run=server", "-f", "rendered.yaml")
    run("helm", "upgrade", "kuorum", chart, VALUES, "--set=extraArgs={--backup-keep=14d}", "--no-hooks")


def check_lost_volumes(members: list[Process]) -> None:
    for member in members:
        member.kill()
    for number in [1, 2]:
        Path(f"volumes/data-kuorum-{number}").rename(f"volumes/lost-{number}")
    for member in [start_member(1), start_member(2)]:
        assert member.running.wait(WAIT_SECONDS_MAX) == 1
        assert "start the others first" in Path(member.log).read_text()
    print("two members without data found no cluster")

    shutil.rmtree("volumes/data-kuorum-1")
    Path("volumes/lost-1").rename("volumes/data-kuorum-1")
    members[:2] = [start_member(0), start_member(1)]
    wait_for("two members serve", lambda: is_ok("http://127.0.1.1:2381/readyz"), WAIT_SECONDS_MAX)
    lost = run(*etcdctl(0), "member", "list").partition(", started, kuorum-2,")[0].split()[-1]
    peer = "--peer-urls=https://kuorum-2.kuorum-members.default.svc.cluster.local:2380"
    for change in [["remove", lost], ["add", "kuorum-2", peer]]:
        command = [*etcdctl(0), "member", *change]
        wait_for(f"member {change[0]}", lambda command=command: succeeds(*command), WAIT_SECONDS_MAX)
    members[2] = start_member(2)
    wait_until_ready()
    check_greeting(2)


def check_restore(chart: Path, members: list[Process]) -> None:
    helm = Process(["helm", "test", "kuorum"], "helm.log")
    run_job("kuorum-backup")
    assert helm.running.wait(WAIT_SECONDS_MAX) == 0, Path("helm.log").read_text()
    run("helm", "uninstall", "kuorum")
    for number, member in enumerate(members):
        member.kill()
        shutil.rmtree(f"volumes/data-kuorum-{number}")
    refused("has run before", "helm", "install", "kuorum", chart, VALUES)
    run("kubectl", "delete", "pvc,configmap", "-l", "app.kubernetes.io/name=kuorum,app.kubernetes.io/instance=kuorum")
    members = install(chart, VALUES + ",restore.from=/backups,restore.revision=2")
    members[1].kill()
    start_member(1)
    wait_until_ready()
    check_greeting(1)


def check_all() -> None:
    run("ip", "link", "set", "lo", "up")
    run("ip", "address", "add", NODE, "dev", "lo")
    # kubeadm writes to /etc/kubernetes and /var/lib/etcd. Overlays keep that from this machine.
    for directory in ["/etc", "/var/lib"]:
        upper, work = (tempfile.mkdtemp(dir=Path.cwd()) for _ in range(2))
        os.chmod(upper, 0o755)
        run("mount", "-t", "overlay", "overlay", "-o", f"lowerdir={directory},upperdir={upper},workdir={work}", directory)
    for directory in ["/etc/kubernetes", "/var/lib/etcd"]:
        run("mount", "--mkdir", "-t", "tmpfs", "tmpfs", directory)
    packages = Path("packages").resolve()
    build(packages)
    unpack_image(packages, Path("image"))
    start_control_plane(run("umoci", "list", "--layout", "image.layout").strip())
    create_inputs()
    chart = only(packages, "*.tgz")
    check_dry_runs(chart)
    members = install(chart, VALUES)
    run(*etcdctl(0), "put", "greeting", "hello")
    check_greeting(2)
    check_upgrades(chart)
    check_lost_volumes(members)
    check_restore(chart, members)


def main() -> None:
    if sys.argv[1:] == ["--isolated"] and os.getpid() == 1:
        check_all()
        return
    if missing := [tool for tool in TOOLS if not shutil.which(tool)]:
        sys.exit(f"these programs must be in PATH: {', '.join(missing)}")
    if os.getuid():
        sys.exit("this check mounts file systems, and must run as root")
    scratch = tempfile.mkdtemp()
    env = {"PATH": os.environ["PATH"], "HOME": scratch, "KUORUM_BIN": os.path.abspath(os.environ["KUORUM_BIN"])}
    isolate = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
    if subprocess.run([*isolate, sys.executable, os.path.abspath(__file__), "--isolated"], cwd=scratch, env=env, check=False).returncode:
        sys.exit(f"FAILED: the logs are in {scratch}")
    shutil.rmtree(scratch)
    print("ok")


if __name__ == "__main__":
    main()
