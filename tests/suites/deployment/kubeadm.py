"""kubeadm's control plane moves from etcd to Kuorum. Then the real kubeadm joins, upgrades and resets a node."""

import hashlib
import json
import os
import re
import shutil
import subprocess
import time
from pathlib import Path

from kubelet import API, Object, api, contain, is_ok
from kuorum import Process, wait_for
from packages import run

WAIT_SECONDS_MAX = 240
HEADER = "apiVersion: kubeadm.k8s.io/v1beta4\nkind: "


class Node:
    """A control plane node, with its own /etc/kubernetes and /var/lib/etcd. Of its static pods only etcd's runs."""

    def __init__(self, number: int) -> None:
        # kubeadm refuses 127.0.0.1. The address is on the loopback interface of this network namespace.
        self.name, self.address, self.local = f"node{number}", f"192.0.2.{number}", f"127.0.0.{number}"
        self.etc, self.data = Path(self.name, "etc").resolve(), Path(self.name, "data").resolve()
        self.etc.mkdir(parents=True)
        self.data.mkdir(0o700)
        run("ip", "address", "add", self.address, "dev", "lo")
        self.registration = f"nodeRegistration: {{name: {self.name}, criSocket: 'unix:///none'}}\n"
        self.etcd: Process | None = None
        self.hashes: dict[str, str] = {}

    def inside(self, *command: str) -> list[str]:
        mounts = f"mount --bind {self.etc} /etc/kubernetes && mount --bind {self.data} /var/lib/etcd"
        return ["unshare", "--mount", "sh", "-c", f'{mounts} && exec "$@"', "sh", *command]

    def manifest(self, name: str) -> Object:
        return dict(json.loads(run("kubectl", "label", "--local", "a=b", "-o", "json", "-f", self.etc / f"manifests/{name}.yaml")))

    def start_etcd(self) -> None:
        if self.etcd:
            self.etcd.running.terminate()
            self.etcd.running.wait(WAIT_SECONDS_MAX)
        (container,) = self.manifest("etcd")["spec"]["containers"]
        command = [word.replace("127.0.0.1", self.local) for word in container["command"]]
        mounts = {"/var/lib/etcd": self.data, "/etc/kubernetes/pki/etcd": self.etc / "pki/etcd"}
        if container["image"].startswith("localhost/kuorum/etcd:"):
            self.etcd = contain(self.name, container["image"], command, mounts, 0, {})
        else:
            self.etcd = Process(self.inside(*command), f"{self.name}.log")
        probe = f"http://{self.local}:2381{container['startupProbe']['httpGet']['path']}"
        wait_for(f"{container['image']} passes kubeadm's probe on {self.name}", lambda: is_ok(probe), WAIT_SECONDS_MAX)

    def sync(self) -> None:
        """Follows the manifests with mirror pods, and restarts etcd's pod if it has changed."""
        for path in sorted(self.etc.glob("manifests/*.yaml")):
            digest = hashlib.sha256(path.read_bytes()).hexdigest()
            if self.hashes.get(path.stem) == digest:
                continue
            if path.stem == "etcd" and (self.hashes or not self.etcd):
                self.start_etcd()
            self.hashes[path.stem] = digest
            pod, name = self.manifest(path.stem), f"{path.stem}-{self.name}"
            pod["metadata"]["name"], pod["spec"]["nodeName"] = name, self.name
            pod["metadata"].setdefault("annotations", {}).update({f"kubernetes.io/config.{it}": digest for it in ["hash", "mirror"]})
            api(f"pods/{name}", "DELETE", {"gracePeriodSeconds": 0}, "kube-system")
            api("pods", "POST", pod, "kube-system")
            api(f"pods/{name}/status", "PATCH", {"status": {"phase": "Running"}}, "kube-system")

    def register(self) -> None:
        annotations = {"kubeadm.alpha.kubernetes.io/cri-socket": "unix:///none"}
        api("nodes", "POST", {"metadata": {"name": self.name, "annotations": annotations}}, "")

    def kubeadm(self, words: str) -> str:
        log = Path("kubeadm.log")
        log.unlink(missing_ok=True)
        process = Process(self.inside("kubeadm", *words.split()), log)
        while process.running.poll() is None:
            time.sleep(0.5)
            self.sync()
        assert process.running.returncode == 0, f"kubeadm {words}: {log.read_text()}"
        print(f"ok: kubeadm {words}")
        return log.read_text()

    def members(self) -> list[str]:
        tls = ["--cacert=ca.crt", "--cert=healthcheck-client.crt", "--key=healthcheck-client.key"]
        listed = run("etcdctl", f"--endpoints=https://{self.address}:2379", *tls, "member", "list", cwd=self.etc / "pki/etcd")
        return sorted(re.findall(r"started, (\w+), .*, false", listed))

    def renews(self, words: str) -> None:
        """Sees a command renew etcd's certificates, and the member present the new one."""
        files = [self.etc / f"pki/etcd/{name}.crt" for name in ["server", "peer", "healthcheck-client"]]
        before = {file.read_text() for file in files}
        self.kubeadm(words)
        assert before.isdisjoint(file.read_text() for file in files)
        connect = ["openssl", "s_client", "-connect", f"{self.address}:2379"]

        def is_served() -> bool:
            return files[0].read_bytes() in subprocess.run(connect, input=b"", capture_output=True, check=False).stdout

        wait_for("the new certificate is served", is_served, WAIT_SECONDS_MAX)


def configure(tag: str) -> None:
    """The manual's change to kubeadm-config."""
    text = api("configmaps/kubeadm-config", namespace="kube-system")["data"]["ClusterConfiguration"]
    text = re.sub(r"    image(Repository|Tag): .*\n", "", text)
    text = text.replace("  local:\n", f"  local:\n    imageRepository: localhost/kuorum\n    imageTag: {tag}\n")
    api("configmaps/kubeadm-config", "PATCH", {"data": {"ClusterConfiguration": text}}, "kube-system")


def start_control_plane(tag: str) -> Node:
    node = Node(1)
    Path("init.yaml").write_text(
        f"{HEADER}InitConfiguration\nlocalAPIEndpoint: {{advertiseAddress: {node.address}}}\n{node.registration}---\n"
        f"{HEADER}ClusterConfiguration\ncontrolPlaneEndpoint: {node.address}\nencryptionAlgorithm: ECDSA-P256\n"
        # On one machine a connection comes from the address that it goes to.
        "etcd: {local: {peerCertSANs: [192.0.2.1, 192.0.2.2]}}\n"
        f"kubernetesVersion: {run('kubeadm', 'version', '-o', 'short').strip()}\n"
    )
    for phase in ["certs all", "kubeconfig all", "etcd local", "control-plane all"]:
        run(*node.inside("kubeadm", "init", "phase", *phase.split(), "--config=init.yaml"))
    os.environ["KUBECONFIG"] = str(shutil.copy(node.etc / "super-admin.conf", Path.cwd()))
    node.start_etcd()
    Process(node.inside(*node.manifest("kube-apiserver")["spec"]["containers"][0]["command"]), "kube-apiserver.log")
    Process(["kubectl", "proxy"], "proxy.log")
    wait_for("kube-apiserver serves", lambda: is_ok(API.replace("api/v1/", "readyz")), WAIT_SECONDS_MAX)
    node.register()
    for phase in ["upload-config all", "bootstrap-token"]:
        node.kubeadm(f"init phase {phase} --config=init.yaml")
    manifest = node.etc / "manifests/etcd.yaml"
    manifest.write_text(re.sub("image: .*", f"image: localhost/kuorum/etcd:{tag}", manifest.read_text()))
    node.sync()
    configure(tag)
    return node


def check_kubeadm(first: Node, next_tag: str) -> None:
    first.renews("certs renew all")
    second = Node(2)
    (second.etc / "pki/etcd").mkdir(parents=True)
    for name in ["sa.key", "sa.pub", *(f"{ca}.{part}" for ca in ["ca", "front-proxy-ca", "etcd/ca"] for part in ["crt", "key"])]:
        shutil.copy(first.etc / "pki" / name, second.etc / "pki" / name)
    Path("join.yaml").write_text(
        f"{HEADER}JoinConfiguration\ncontrolPlane: {{localAPIEndpoint: {{advertiseAddress: {second.address}}}}}\n"
        f"{second.registration}discovery: {{file: {{kubeConfigPath: {os.environ['KUBECONFIG']}}}}}\n"
    )
    second.register()
    for phase in ["control-plane-prepare all", "etcd-join"]:
        second.kubeadm(f"join phase {phase} --config=join.yaml")
    assert first.members() == ["node1", "node2"]
    # A kubelet would get this file. kubeadm reads the node's name from it.
    Path("init2.yaml").write_text(Path("init.yaml").read_text().replace("node1", "node2"))
    second.kubeadm("init phase kubeconfig kubelet --config=init2.yaml")

    configure(next_tag)
    for node in [first, second]:
        node.renews("upgrade node phase control-plane")
        assert node.manifest("etcd")["spec"]["containers"][0]["image"] == f"localhost/kuorum/etcd:{next_tag}"
    printed = second.kubeadm("reset phase remove-etcd-member")
    assert first.members() == ["node1"], printed
    assert second.etcd
    second.etcd.running.wait(WAIT_SECONDS_MAX)
    # A later join refuses a directory that is not empty.
    assert not list(second.data.iterdir()), printed
