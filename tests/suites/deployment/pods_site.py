"""A scenario's namespace and its operator's shell, with an S3 server and a writer."""

import enum
import json
import os
import re
import secrets
import shutil
import subprocess
import textwrap
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from packages import WORKSPACE, only

TOOLS_IMAGE = "localhost/kuorum/test-tools:1"
# Only a hang takes this long.
WAIT_SECONDS_MAX = 600
# Gives Helm more than its five minutes, for slow machines. A later --timeout wins.
PRELUDE = 'helm() { case $1 in install | upgrade | rollback | test) set -- "$1" --timeout 20m "${@:2}" ;; esac; command helm "$@"; }\n'
BACKUPS = "s3://my-backups/prod?endpoint=http://s3:7070"
S3_KEY = "extraEnvFrom[0].secretRef.name=key"
NO_METADATA = "--set extraEnv[0].name=AWS_EC2_METADATA_DISABLED --set-string extraEnv[0].value=true"
UPGRADE = "helm upgrade kuorum kuorum-*.tgz --reset-then-reuse-values"
# The placeholders of the guides that are the same everywhere.
PLACEHOLDERS = {"=REGISTRY": "=localhost", "=KEY_ID": "=key", "=SECRET_KEY": "=secret", "s3://my-backups/prod": BACKUPS, ":PASSWORD": ":secret"}

Object = dict[str, Any]
T = TypeVar("T")


class Need(enum.Enum):
    ANY_CLUSTER = enum.auto()
    # The image and the chart of the last release.
    PREVIOUS = enum.auto()
    # Root on the node.
    NODE = enum.auto()
    # It restarts the control plane, and so runs alone.
    CONTROL_PLANE = enum.auto()


@dataclass
class Scenario:
    name: str
    need: Need
    run: Callable[["Site"], None]


SCENARIOS: dict[str, Scenario] = {}


def scenario(need: Need = Need.ANY_CLUSTER) -> Callable[[Callable[["Site"], None]], None]:
    def register(function: Callable[["Site"], None]) -> None:
        SCENARIOS[function.__name__] = Scenario(function.__name__, need, function)

    return register


def block(page: str, heading: str, number: int = 0, replace: dict[str, str] | None = None) -> str:
    """A code block of a section of the manual, with values for its placeholders."""
    text = (WORKSPACE / "node/docs" / page).read_text()
    section = re.split(r"(?m)^#+ ", re.split(rf"(?m)^#+ {re.escape(heading)}$", text)[1])[0]
    code = textwrap.dedent(re.findall(r"(?ms)^ *```\w+\n(.*?)^ *```$", section)[number])
    for placeholder, value in PLACEHOLDERS.items():
        code = code.replace(placeholder, value)
    for placeholder, value in (replace or {}).items():
        assert placeholder in code, f"{heading} has no {placeholder}"
        code = code.replace(placeholder, value)
    return code


def commands_in(text: str) -> list[str]:
    return text.split("`")[1::2]


class Site:
    def __init__(self, name: str, scratch: Path, kubeconfig: Path) -> None:
        self.namespace = f"kuorum-{name.replace('_', '-')[:30]}-{secrets.token_hex(2)}"
        self.scratch, self.home = scratch, scratch / name
        self.home.mkdir()
        shutil.copy(only(scratch / "packages", "*.tgz"), self.home)
        self.env = {"PATH": f"{scratch}/bin:{os.environ['PATH']}", "HOME": str(self.home), "KUBECONFIG": str(kubeconfig)}
        # The figures that the scenario has measured.
        self.facts: list[str] = []
        self.writers = 0

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        """Runs lines in bash, up to the first that fails. They and their output go to the transcript."""
        started = time.strftime("%T")
        command = ["bash", "-e", "-o", "pipefail", "-c", PRELUDE + script]
        done = subprocess.run(command, cwd=self.home, env=self.env, input="", capture_output=True, text=True, check=False)
        with open(self.home / "transcript.log", "a") as transcript:
            transcript.write(f"{started} $ {script.strip()}\n{done.stdout[-6000:]}{done.stderr[-6000:]}[exit {done.returncode}]\n\n")
        return done

    def sh(self, script: str) -> str:
        done = self.attempt(script)
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def fails(self, script: str, *words: str) -> str:
        """Returns all output of a script that must fail, and say these words."""
        done = self.attempt(script)
        said = done.stdout + done.stderr
        assert done.returncode != 0 and all(word in said for word in words), f"{script}\n{said}"
        return said

    def fails_by_itself(self, script: str, *words: str) -> None:
        """A job must end Helm's wait, and Helm must print these words."""
        started = time.monotonic()
        said = self.fails(script, *words)
        assert "deadline exceeded" not in said and "timed out waiting" not in said, said
        self.facts.append(f"Helm said {words[-1]!r} after {time.monotonic() - started:.0f} s")

    def guide(self, heading: str, number: int = 0, replace: dict[str, str] | None = None) -> str:
        return self.sh(block("helm.md", heading, number, replace))

    def until(self, what: str, find: Callable[[], T | None]) -> T:
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while not (found := find()):
            assert time.monotonic() < deadline, f"timeout until {what}"
            time.sleep(1)
        return found

    def get(self, what: str) -> Object:
        return dict(json.loads(self.sh(f"kubectl get {what} -o json --ignore-not-found") or "{}"))

    def apply(self, *objects: Object) -> None:
        (self.home / "objects.json").write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))
        self.sh("kubectl apply -f objects.json")

    def create(self) -> None:
        """Makes the namespace the default of a kubeconfig of its own, so that commands run as the manual prints them."""
        self.sh(f"kubectl create namespace {self.namespace}; (umask 077; kubectl config view --minify --flatten >kubeconfig)")
        self.env["KUBECONFIG"] = str(self.home / "kubeconfig")
        self.sh(f"kubectl config set-context --current --namespace={self.namespace}")
        self.sh(f"kubectl label namespace {self.namespace} pod-security.kubernetes.io/enforce=restricted")
        self.until("the namespace has its account", lambda: self.get("serviceaccount default"))

    def save_logs(self) -> str:
        """Returns the state of the pods and the members, for a reader who can't get at the logs."""
        self.attempt("kubectl get pods,pvc,jobs,statefulsets -o wide; kubectl describe pods >pods.txt")
        self.attempt("for pod in $(kubectl get pods -o name); do kubectl logs $pod >${pod#pod/}.log || true; done")
        return self.attempt("kubectl get pods 2>&1; kubectl exec kuorum-0 -- kuorum status 2>&1").stdout

    def remove(self) -> None:
        self.attempt(f"kubectl delete namespace {self.namespace} --wait=false")
        (self.home / "kubeconfig").unlink(missing_ok=True)

    def sign(self, directory: str, subject: str, names: str) -> None:
        """Writes ca.crt, tls.crt and tls.key."""
        new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc"
        if not (self.home / "ca.key").exists():
            self.sh(f"{new} -days 400 -subj /CN=ca -keyout ca.key -out ca.crt")
        extensions = f"-addext basicConstraints=CA:FALSE -addext 'subjectAltName={names}'"
        files = f"-keyout {directory}/tls.key -out {directory}/tls.crt"
        self.sh(f"mkdir -p {directory}; {new} -days 365 -subj /CN={subject} {extensions} -CA ca.crt -CAkey ca.key {files}")
        (self.home / directory / "ca.crt").write_text((self.home / "ca.crt").read_text())

    def sign_members(self) -> None:
        domain = f"{self.namespace}.svc.cluster.local"
        self.sign(".", "kuorum", f"DNS:kuorum.{domain},DNS:*.kuorum-members.{domain},IP:127.0.0.1")

    def start_tool(self, name: str, command: list[str], volumes: dict[str, Object]) -> None:
        """`volumes` has the source for each mount path."""
        context = {"runAsNonRoot": True, "runAsUser": 65532, "seccompProfile": {"type": "RuntimeDefault"}}
        context |= {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
        mounts = [{"name": f"v{number}", "mountPath": path} for number, path in enumerate(volumes)]
        container = {"name": "tool", "image": TOOLS_IMAGE, "command": command, "securityContext": context, "volumeMounts": mounts}
        sources = [{"name": f"v{number}", **source} for number, source in enumerate(volumes.values())]
        spec = {"containers": [container], "volumes": sources, "restartPolicy": "Never", "terminationGracePeriodSeconds": 1}
        self.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"tool": name}}, "spec": spec})
        self.sh(f"kubectl wait --for=condition=Ready pod/{name} --timeout={WAIT_SECONDS_MAX}s")

    def start_s3(self) -> None:
        server = "/versitygw --access key --secret secret --port :7070 --quiet posix --sidecar /sidecar /buckets"
        self.start_tool("s3", server.split(), {path: {"emptyDir": {}} for path in ["/sidecar", "/buckets", "/buckets/my-backups"]})
        self.sh("kubectl expose pod s3 --port=7070")

    def start_s3_with_key(self) -> None:
        """The Secret is for the value S3_KEY."""
        self.start_s3()
        self.sh("kubectl create secret generic key --from-literal=AWS_ACCESS_KEY_ID=key --from-literal=AWS_SECRET_ACCESS_KEY=secret")

    def install_as_in_the_guide(self, *values: str) -> None:
        """With TLS and backups."""
        self.start_s3()
        self.sign_members()
        self.guide("Install the Helm chart", 0, {"helm install": " ".join(["helm install", *(f"--set '{value}'" for value in values)])})

    def start_writer(self) -> None:
        """Starts a client of the Service, in place of any earlier one. With TLS, its certificate names root."""
        self.stop_writer()
        self.writers += 1
        command = ["/writer", f"kuorum.{self.namespace}.svc.cluster.local:2379", f"/w/{self.writers}/"]
        volumes: dict[str, Object] = {}
        if (self.home / "tls.crt").exists():
            self.sign("client", "root", "DNS:writer")
            self.sh(f"kubectl create secret generic writer-{self.writers} --from-file=client")
            command.append("/tls")
            volumes["/tls"] = {"secret": {"secretName": f"writer-{self.writers}"}}
        self.start_tool("writer", command, volumes)
        self.writes_commit()

    def stop_writer(self) -> None:
        self.sh("kubectl delete pod writer --ignore-not-found")

    def writes(self, outcome: str) -> list[str]:
        lines = self.sh("kubectl logs writer >writer.log; cat writer.log").splitlines()
        return [line.removeprefix(f"{outcome} ") for line in lines if line.startswith(f"{outcome} ")]

    def writes_commit(self) -> list[str]:
        """Waits for new writes. Returns all keys that the writer has been acknowledged."""
        count = len(self.writes("ok"))
        return self.until("writes commit", lambda: keys if len(keys := self.writes("ok")) > count + 2 else None)

    def keys(self, pod: str = "kuorum-0") -> set[str]:
        user = " --user=root:secret" if self.get("secret kuorum-root") else ""
        return set(self.sh(f"kubectl exec {pod} -- etcdctl get --prefix / --keys-only{user}").split())

    def has_all_writes(self, earlier: list[str] | None = None) -> None:
        acknowledged = {*self.writes_commit(), *(earlier or [])}
        assert not (lost := acknowledged - self.keys()), f"acknowledged writes are lost: {sorted(lost)}"

    def no_write_has_failed(self) -> None:
        self.has_all_writes()
        assert not (failed := self.writes("failed")), failed
        self.facts.append(f"none of {len(self.writes('ok'))} writes failed")

    def status(self, pod: str = "kuorum-0") -> Object:
        return dict(json.loads(self.attempt(f"kubectl exec {pod} -- kuorum status --output json").stdout or "{}"))

    def problem(self, code: str, pod: str = "kuorum-0") -> Object:
        return next((problem for problem in self.status(pod).get("problems", []) if problem["code"] == code), {})

    def voters(self, pod: str = "kuorum-0") -> list[str]:
        """All voters, whether or not they answer."""
        return [member["name"] for member in self.status(pod).get("members", []) if not member["is_learner"]]

    def heals(self, count: int = 3) -> None:
        """Waits for this many voters, in pods that are ready."""

        def is_whole() -> bool:
            roles = sorted(member["role"] for member in self.status().get("members", []))
            return roles == ["follower"] * (count - 1) + ["leader"] and self.ready_pods() == count

        self.until(f"{count} members serve", is_whole)

    def ready_pods(self) -> int:
        return int(self.get("statefulset kuorum")["status"].get("readyReplicas", 0))

    def uids(self, kind: str) -> list[str]:
        """Tells whether the members' pods or claims are still the same."""
        return self.sh(f"kubectl get {kind} -l app.kubernetes.io/component=member -o jsonpath='{{.items[*].metadata.uid}}'").split()

    def restarts(self) -> list[str]:
        return self.sh("kubectl get pods -l app.kubernetes.io/component=member -o jsonpath='{..restartCount}'").split()

    def follow_refusal(self, refusal: str) -> None:
        """Runs the command with which a refusal of the chart ends."""
        self.sh(refusal[refusal.index("kubectl delete") :].splitlines()[0])

    def lose_volumes(self, *numbers: int) -> None:
        """Kills these pods. When all have ended, they return with empty volumes."""
        pods = [f"kuorum-{number}" for number in numbers]

        # A finalizer keeps each pod from being replaced. One that returned early would join the quorum that the others still make.
        self.set_finalizers(pods, ["kuorum.test/hold"])
        try:
            for pod in pods:
                self.sh(f"kubectl delete pvc data-{pod} --wait=false; kubectl delete pod {pod} --grace-period=1 --wait=false")
            self.until("the pods have ended", lambda: all(self.phase(pod) in ("Succeeded", "Failed") for pod in pods))
        finally:
            self.set_finalizers(pods, [])

        self.until("the pods run again", lambda: all(self.phase(pod) == "Running" for pod in pods))

    def set_finalizers(self, pods: list[str], finalizers: list[str]) -> None:
        patch = json.dumps({"metadata": {"finalizers": finalizers}})
        self.sh(f"kubectl patch pod {' '.join(pods)} --type=merge --patch '{patch}'")

    def phase(self, pod: str) -> str:
        return str(self.get(f"pod {pod}").get("status", {}).get("phase"))
