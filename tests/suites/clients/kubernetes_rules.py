#!/usr/bin/env python3
"""Runs a kube-apiserver on KUORUM_BIN, under the rules for Kubernetes objects from the README of admission-rules."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from kuorum import Cluster, Process, free_port, wait_for

README = Path(__file__).resolve().parents[3] / "plugins/admission-rules/README.md"
WAIT_SECONDS_MAX = 180
PROTECTED, FIXED = "the namespace is protected", "cannot be changed or removed"
# The arguments of kubectl, and the rule's message if they are refused.
STEPS = [
    ("create namespace prod", ""),
    ("create namespace scratch", ""),
    ("label namespace prod example.com/protected=true", ""),
    ("delete namespace prod --wait=false", PROTECTED),
    ("delete namespace scratch --wait=false", ""),
    ("-n prod create configmap app --from-literal=a=1", ""),
    ("-n prod annotate configmap app example.com/owner=ann", ""),
    ("-n prod annotate configmap app example.com/owner=bob --overwrite", FIXED),
    ("-n prod annotate configmap app example.com/owner-", FIXED),
    ("-n prod annotate configmap app example.com/note=any", ""),
    ("-n prod create deployment web --image=web", ""),
    ("-n prod delete configmap,deployment --all", ""),
    ("label namespace prod example.com/protected-", ""),
    ("delete namespace prod --wait=false", ""),
]


def check(directory: Path, media_type: str) -> None:
    cluster, port = Cluster(directory, 1), free_port()
    rules = README.read_text().split("## Kubernetes objects")[1].split("```json")[1].split("```")[0]
    endpoint = f"127.0.0.1:{cluster.ports[0]}"
    for words in [["load", "builtin:admission-rules", "--wait=600", "--config-json", rules], ["activate", "admission-rules"]]:
        subprocess.run([os.environ["KUORUM_BIN"], "plugin", *words, f"--endpoints={endpoint}"], check=True)
    key, tokens = directory / "accounts.key", directory / "tokens.csv"
    subprocess.run(["openssl", "genrsa", "-out", key], check=True)
    tokens.write_text("secret,admin,1,system:masters\n")
    flags = {
        "etcd-servers": f"http://{endpoint}",
        "storage-media-type": media_type,
        "bind-address": "127.0.0.1",
        "advertise-address": "127.0.0.1",
        "endpoint-reconciler-type": "none",
        "secure-port": port,
        "cert-dir": directory,
        "token-auth-file": tokens,
        "service-account-key-file": key,
        "service-account-signing-key-file": key,
        "service-account-issuer": "test",
    }
    server = Process(["kube-apiserver", *(f"--{name}={value}" for name, value in flags.items())], directory / "server.log")

    def kubectl(line: str) -> subprocess.CompletedProcess[str]:
        access = [f"--server=https://127.0.0.1:{port}", "--token=secret", "--insecure-skip-tls-verify", "--kubeconfig=/dev/null"]
        return subprocess.run(["kubectl", *access, f"--cache-dir={directory}", *line.split()], capture_output=True, text=True, check=False)

    wait_for(f"kube-apiserver stores {media_type}", lambda: kubectl("get --raw=/readyz").returncode == 0, WAIT_SECONDS_MAX)
    for line, refusal in STEPS:
        done = kubectl(line)
        print(f"kubectl {line}: {done.stderr.strip() or 'ok'}")
        assert (done.returncode != 0) == bool(refusal) and refusal in done.stderr
    server.kill()
    cluster.stop()


def main() -> None:
    if missing := [tool for tool in ["kube-apiserver", "kubectl", "openssl"] if not shutil.which(tool)]:
        sys.exit(f"missing on PATH: {' '.join(missing)}")
    for media_type in ["application/vnd.kubernetes.protobuf", "application/json"]:
        with tempfile.TemporaryDirectory() as directory:
            check(Path(directory), media_type)


if __name__ == "__main__":
    main()
