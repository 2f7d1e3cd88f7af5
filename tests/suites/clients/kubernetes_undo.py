#!/usr/bin/env python3
"""Deletes a namespace and a CRD under a kube-apiserver and a controller manager, and restores them from the backups of KUORUM_BIN.

Another namespace takes writes all the time. At the end the objects must have their old UIDs, and no write may be lost.
No scheduler and no kubelet run, so no container starts.
"""

import argparse
import datetime
import http.client
import json
import os
import re
import shutil
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

from kuorum import Cluster, Process, free_port, wait_for

Object = dict[str, Any]

WAIT_SECONDS_MAX = 180
DEPLOYMENTS = 8
REPLICAS = 3
# The commands from the live log to the restore of a CRD.
STEPS_MAX = 7


class Kubernetes:
    """A member of Kuorum that takes backups, and a control plane on it."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.backups, self.port = directory, directory / "backups", free_port()
        self.backups.mkdir()
        self.cluster = Cluster(directory, 1, flags=[f"--backup-dir={self.backups}"])
        key, tokens, self.config = directory / "accounts.key", directory / "tokens.csv", directory / "kubeconfig"
        subprocess.run(["openssl", "genrsa", "-out", key], check=True)
        tokens.write_text("secret,admin,1,system:masters\n")
        self.authority = directory / "apiserver.crt"
        server = {"server": f"https://127.0.0.1:{self.port}", "certificate-authority": str(self.authority)}
        config = {
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": "secret"}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        self.config.write_text(json.dumps({"apiVersion": "v1", "kind": "Config"} | config))
        self.processes: list[Process] = []
        self.start(
            "kube-apiserver",
            etcd_servers=f"http://127.0.0.1:{self.cluster.ports[0]}",
            bind_address="127.0.0.1",
            advertise_address="127.0.0.1",
            endpoint_reconciler_type="none",
            secure_port=self.port,
            cert_dir=directory,
            token_auth_file=tokens,
            service_account_key_file=key,
            service_account_signing_key_file=key,
            service_account_issuer="test",
            # Custom resources are then stored as CBOR, beside protobuf and JSON.
            feature_gates="CBORServingAndStorage=true",
        )
        wait_for("kube-apiserver is ready", lambda: self.works("get --raw=/readyz"), WAIT_SECONDS_MAX)

    def start(self, program: str, **flags: object) -> None:
        command = [program, *(f"--{name.replace('_', '-')}={value}" for name, value in flags.items())]
        self.processes.append(Process(command, self.directory / f"{program}.log"))

    def start_controllers(self) -> None:
        self.start(
            "kube-controller-manager",
            kubeconfig=self.config,
            secure_port=0,
            leader_elect="false",
            flex_volume_plugin_dir=self.directory / "volume-plugins",
            service_account_private_key_file=self.directory / "accounts.key",
        )

    def stop(self) -> None:
        for process in reversed(self.processes):
            process.kill()
        self.cluster.stop()

    def run_kubectl(self, line: str, text: str = "") -> subprocess.CompletedProcess[str]:
        command = ["kubectl", f"--kubeconfig={self.config}", f"--cache-dir={self.directory}", *line.split()]
        return subprocess.run(command, input=text, capture_output=True, text=True, check=False)

    def works(self, line: str) -> bool:
        return self.run_kubectl(line).returncode == 0

    def kubectl(self, line: str, text: str = "") -> str:
        done = self.run_kubectl(line, text)
        assert done.returncode == 0, f"kubectl {line}: {done.stderr}"
        return done.stdout

    def create(self, version: str, kind: str, path: str, owner: Object | None = None, **fields: object) -> Object:
        """Creates the object NAMESPACE/NAME or NAME, and returns it."""
        namespace, _, name = path.rpartition("/")
        metadata: Object = {"name": name, "namespace": namespace, "annotations": fields.pop("annotations", {})}
        if owner:
            identity = {field: owner["metadata"][field] for field in ["name", "uid"]}
            metadata["ownerReferences"] = [identity | {field: owner[field] for field in ["apiVersion", "kind"]}]
        text = json.dumps({"apiVersion": version, "kind": kind, "metadata": metadata} | fields)
        created: Object = json.loads(self.kubectl("create --output=json --filename=-", text))
        return created

    def uids(self, namespace: str, resources: str = "") -> dict[str, str]:
        """The UIDs of a namespace's objects, by kind and name. Events have leases, and do not return."""
        served = self.kubectl("api-resources --namespaced --verbs=list --output=name").split()
        resources = resources or ",".join(name for name in served if not name.startswith("events"))
        items = json.loads(self.kubectl(f"--namespace={namespace} get {resources} --output=json"))["items"]
        items.append(json.loads(self.kubectl(f"get namespace {namespace} --output=json")))
        return {f"{item['kind']} {item['metadata']['name']}": item["metadata"]["uid"] for item in items}

    def count(self, line: str) -> int:
        return len(self.kubectl(f"{line} --output=name").split())

    def revision(self) -> int:
        return int(self.cluster.ask(0, "maintenance/status")["header"]["revision"])

    def kuorum(self, line: str, status: int | None = 0) -> str:
        command = [os.environ["KUORUM_BIN"], *line.split(), f"--endpoints=127.0.0.1:{self.cluster.ports[0]}"]
        environment = os.environ | {"XDG_CACHE_HOME": str(self.directory / "cache")}
        done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env=environment, check=False)
        print(f"$ kuorum {line}\n{done.stdout}", flush=True)
        assert not re.search("unknown format|can't be (decoded|read)", done.stdout)
        assert status in (None, done.returncode)
        return done.stdout


class Writer(threading.Thread):
    """Creates ConfigMaps in the namespace `other`, and overwrites one."""

    def __init__(self, kubernetes: Kubernetes) -> None:
        super().__init__(daemon=True)
        tls = ssl.create_default_context(cafile=kubernetes.authority)
        self.connection = http.client.HTTPSConnection("127.0.0.1", kubernetes.port, timeout=WAIT_SECONDS_MAX, context=tls)
        self.written: dict[str, str] = {}
        self.ended = threading.Event()

    def run(self) -> None:
        while not self.ended.wait(0.2):
            number = str(len(self.written))
            self.write("POST", "", f"n{number}", number)
            self.write(*(("PUT", "/shop") if "shop" in self.written else ("POST", "")), "shop", number)

    def write(self, method: str, path: str, name: str, number: str) -> None:
        body = json.dumps({"metadata": {"name": name}, "data": {"number": number}})
        self.connection.request(method, f"/api/v1/namespaces/other/configmaps{path}", body, {"Authorization": "Bearer secret"})
        with self.connection.getresponse() as response:
            answer = response.read()
        assert response.status in (200, 201), answer
        self.written[name] = number

    def check(self, kubernetes: Kubernetes) -> None:
        assert self.is_alive(), "a write has failed"
        self.ended.set()
        self.join()
        items = json.loads(kubernetes.kubectl("--namespace=other get configmaps --output=json"))["items"]
        assert {item["metadata"]["name"]: item["data"]["number"] for item in items if "number" in item["data"]} == self.written
        print(f"the namespace other has all of its {len(self.written)} ConfigMaps, as last written")


def define(kubernetes: Kubernetes, kind: str, scope: str) -> None:
    plural = f"{kind.lower()}s"
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": {"type": "object"}}}
    spec = {"group": "example.com", "scope": scope, "names": {"kind": kind, "plural": plural}, "versions": [version]}
    kubernetes.create("apiextensions.k8s.io/v1", "CustomResourceDefinition", f"{plural}.example.com", spec=spec)
    wait_for(f"{plural} are served", lambda: kubernetes.works(f"get {plural}"), WAIT_SECONDS_MAX)


def workload(name: str) -> Object:
    template = {"metadata": {"labels": {"app": name}}, "spec": {"containers": [{"name": "one", "image": "none"}]}}
    return {"replicas": REPLICAS, "selector": {"matchLabels": {"app": name}}, "template": template}


def fill(kubernetes: Kubernetes) -> None:
    """Fills the namespace `shop`, which will be deleted, and `blog`, which will lose a Deployment."""
    create = kubernetes.create
    for name in ["shop", "blog", "other"]:
        create("v1", "Namespace", name)
    tenant = create("example.com/v1", "Tenant", "shop")
    # The names sort dependents before their owners.
    store = create("example.com/v1", "Widget", "shop/store", tenant)
    cart = create("example.com/v1", "Widget", "shop/cart", store)
    create("example.com/v1", "Gadget", "shop/till", cart)
    create("v1", "Secret", "shop/cart", cart, stringData={"password": "first"})
    create("v1", "Secret", "shop/database", stringData={"password": "second"})
    create("v1", "ServiceAccount", "shop/robot")
    account = {"kubernetes.io/service-account.name": "robot"}
    create("v1", "Secret", "shop/robot", annotations=account, type="kubernetes.io/service-account-token")
    for number in range(DEPLOYMENTS):
        create("apps/v1", "Deployment", f"shop/web{number}", cart if number % 2 else None, spec=workload(f"web{number}"))
    create("apps/v1", "StatefulSet", "shop/database", spec=workload("database") | {"podManagementPolicy": "Parallel"})
    create("v1", "Service", "shop/web", spec={"type": "NodePort", "selector": {"app": "web0"}, "ports": [{"port": 80}]})
    size, access = {"storage": "1Gi"}, {"accessModes": ["ReadWriteOnce"]}
    create("v1", "PersistentVolume", "disk", spec=access | {"capacity": size, "hostPath": {"path": "/none"}})
    create("v1", "PersistentVolumeClaim", "shop/disk", spec=access | {"resources": {"requests": size}})
    create("apps/v1", "Deployment", "blog/web", spec=workload("web"))
    pods = (DEPLOYMENTS + 2) * REPLICAS
    wait_for("the Pods exist", lambda: kubernetes.count("get pods --all-namespaces") == pods, WAIT_SECONDS_MAX)
    # This gives the Service's EndpointSlice some endpoints. Nothing connects to them.
    for number, pod in enumerate(kubernetes.kubectl("--namespace=shop get pods -l app=web0 --output=name").split(), 1):
        status = {"phase": "Running", "podIP": f"192.0.2.{number}", "conditions": [{"type": "Ready", "status": "True"}]}
        patch = json.dumps({"status": status}, separators=(",", ":"))
        kubernetes.kubectl(f"--namespace=shop patch {pod} --subresource=status --patch={patch}")
    wait_for("the volume is bound", lambda: is_bound(kubernetes), WAIT_SECONDS_MAX)


def is_bound(kubernetes: Kubernetes) -> bool:
    return kubernetes.kubectl("--namespace=shop get pv/disk pvc/disk --output=jsonpath={..phase}") == "Bound Bound"


def delete(kubernetes: Kubernetes) -> None:
    """Deletes the namespace `shop` and one of its definitions. Moments after the deletion began are refused."""
    # The garbage collector remembers owners that went before their dependents. The namespace's own order is random.
    kubernetes.kubectl("--namespace=shop delete widget/store deployment/web0")
    kubernetes.kubectl("delete namespace shop --wait=false")
    begun = kubernetes.revision()
    wait_for("the namespace is gone", lambda: not kubernetes.works("get namespace shop"), WAIT_SECONDS_MAX)
    kubernetes.kubectl("delete customresourcedefinition gadgets.example.com")
    for revision in [begun, kubernetes.revision()]:
        refusal = kubernetes.kuorum(f"keys restore --namespace shop --revision {revision}", 1)
        earlier = re.findall(r"--revision (\d+)", refusal)[0]
        assert int(earlier) < begun
    kubernetes.kuorum(f"keys restore --namespace shop --revision {earlier}")


def fill_definition(kubernetes: Kubernetes) -> None:
    """Creates the Parts, whose CRD will be deleted, in two namespaces that stay."""
    for name in ["east", "west"]:
        kubernetes.create("v1", "Namespace", name)
        settings = kubernetes.create("v1", "ConfigMap", f"{name}/settings")
        engine = kubernetes.create("example.com/v1", "Part", f"{name}/engine", settings)
        piston = kubernetes.create("example.com/v1", "Part", f"{name}/piston", engine)
        kubernetes.create("example.com/v1", "Part", f"{name}/bolt", piston)


def parts(kubernetes: Kubernetes) -> dict[str, str]:
    definition = json.loads(kubernetes.kubectl("get customresourcedefinition parts.example.com --output=json"))
    assert "deletionTimestamp" not in definition["metadata"]
    uids = {f"{namespace} {name}": uid for namespace in ["east", "west"] for name, uid in kubernetes.uids(namespace, "parts").items()}
    return uids | {"CRD": definition["metadata"]["uid"]}


def restore_definition(kubernetes: Kubernetes) -> None:
    """Runs the last command of each output, from the live log on. Nobody knows the moment."""
    line = "keys log /registry/apiextensions.k8s.io/customresourcedefinitions/parts.example.com --deletes"
    for _ in range(STEPS_MAX):
        printed = kubernetes.kuorum(line, None)
        if "--yes" in line:
            assert "--crd parts.example.com" in line and "--from" in line and "Done: 7 created" in printed
            return
        line = re.findall(r"kuorum (keys .*)$", printed, re.MULTILINE)[-1]
        line = re.sub(r" --endpoints \S+", "", line)
    raise AssertionError("the printed commands lead to no restore")


def check(kubernetes: Kubernetes, watch_seconds: float) -> None:
    for kind, scope in [("Widget", "Namespaced"), ("Gadget", "Namespaced"), ("Part", "Namespaced"), ("Tenant", "Cluster")]:
        define(kubernetes, kind, scope)
    kubernetes.start_controllers()
    kubernetes.kuorum("backup now")
    fill(kubernetes)
    fill_definition(kubernetes)
    writer = Writer(kubernetes)
    writer.start()
    time.sleep(1)
    shop, blog = kubernetes.uids("shop"), kubernetes.uids("blog", "deployments,replicasets")
    old_parts = parts(kubernetes)
    address = kubernetes.kubectl("--namespace=shop get service web --output=jsonpath={.spec.clusterIP}")
    moment = datetime.datetime.now(datetime.timezone.utc).strftime("%Y-%m-%dT%H:%M:%SZ")
    time.sleep(1)

    delete(kubernetes)
    kubernetes.kubectl("delete customresourcedefinition parts.example.com")
    kubernetes.kubectl("--namespace=blog delete deployment web")
    wait_for("the Pods are gone", lambda: kubernetes.count("get pods --all-namespaces") == 0, WAIT_SECONDS_MAX)
    kubernetes.kuorum("backup now")
    kubernetes.cluster.ask(0, "kv/compaction", revision=kubernetes.revision(), physical=True)
    assert "--from" in kubernetes.kuorum(f"keys restore --namespace shop --time {moment} --yes", 1)
    for namespace in ["shop", "blog"]:
        kubernetes.kuorum(f"keys restore --namespace {namespace} --time {moment} --from {kubernetes.backups} --yes")
    restore_definition(kubernetes)

    time.sleep(watch_seconds)
    assert parts(kubernetes) == old_parts
    print(f"after {watch_seconds} s, the CRD and its Parts have the same UIDs")
    for before, now in [(shop, kubernetes.uids("shop")), (blog, kubernetes.uids("blog", "deployments,replicasets"))]:
        assert now == before, f"lost: {before.items() - now.items()}, new: {now.items() - before.items()}"
    print(f"after {watch_seconds} s, the namespace shop has the same {len(shop)} objects, with the same UIDs")
    writer.check(kubernetes)
    assert is_bound(kubernetes)
    assert kubernetes.kubectl(f"get ipaddress {address} --output=jsonpath={{.spec.parentRef.namespace}}") == "shop"
    kubernetes.kubectl("--namespace=shop scale deployment web1 --replicas=5")
    wait_for("a restored Deployment scales", lambda: kubernetes.count("--namespace=shop get pods -l app=web1") == 5, WAIT_SECONDS_MAX)
    assert kubernetes.count("--namespace=blog get pods") == REPLICAS


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--watch-seconds", type=float, default=300, help="how long the controllers run after the restore")
    arguments = parser.parse_args()
    if missing := [tool for tool in ["kube-apiserver", "kube-controller-manager", "kubectl", "openssl"] if not shutil.which(tool)]:
        sys.exit(f"missing on PATH: {' '.join(missing)}")
    with tempfile.TemporaryDirectory() as directory:
        kubernetes = Kubernetes(Path(directory))
        try:
            check(kubernetes, arguments.watch_seconds)
        finally:
            kubernetes.stop()


if __name__ == "__main__":
    main()
