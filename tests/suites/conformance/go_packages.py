"""Compiles the test packages of etcd and Kubernetes from their pinned Go modules."""

import functools
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).resolve().parent
ETCD_PINS = HERE / "etcd"
KUBERNETES_PINS = HERE.parent / "clients/kubernetes"

ETCD_TESTS = "go.etcd.io/etcd/tests/v3"
APISERVER = "k8s.io/apiserver"
KUBERNETES = "k8s.io/kubernetes"

# The Go module of each suite, and its packages there. The suites.go of the pins imports each of them.
SUITES = {
    "common": (ETCD_TESTS, ["common"]),
    "e2e": (ETCD_TESTS, ["e2e"]),
    "robustness": (ETCD_TESTS, ["robustness"]),
    "storage": (
        APISERVER,
        ["pkg/storage/etcd3", "pkg/storage/cacher", "pkg/storage/storagebackend/factory", "pkg/registry/generic/registry"],
    ),
    "integration": (
        KUBERNETES,
        [f"test/integration/{name}" for name in ["etcd", "apimachinery", "client", "apiserver", "controlplane/transformation"]],
    ),
}


class Package(NamedTuple):
    suite: str
    module: str
    # The sources of the module. Tests read files from there.
    sources: Path
    directory: str
    binary: Path

    @property
    def name(self) -> str:
        return self.binary.stem


def go(pins: Path, *arguments: str | Path) -> str:
    command = [os.environ.get("GO", "go"), *arguments]
    done = subprocess.run(command, cwd=pins, env=os.environ | {"CGO_ENABLED": "0"}, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode != 0:
        sys.exit(f"FAILED: {shlex.join(map(str, command))}, in {pins}")
    return done.stdout.strip()


def sources_of(pins: Path, module: str) -> Path:
    go(pins, "mod", "download", module)
    return Path(go(pins, "list", "-m", "-f", "{{.Dir}}", module))


def copy_sources(sources: Path, destination: Path) -> None:
    """Makes a writable copy of a part of Go's module cache, in place of an earlier copy."""
    if destination.exists():
        shutil.rmtree(destination)
    subprocess.run(["cp", "--recursive", "--no-preserve=mode", sources, destination], check=True)


@functools.cache
def patch_apiserver(place: Path) -> Path:
    """Returns a go.mod for Kubernetes whose storage tests start a program, where they would embed etcd."""
    copy = place / "apiserver"
    copy_sources(sources_of(KUBERNETES_PINS, APISERVER), copy)

    server = copy / "pkg/storage/etcd3/testserver/test_server.go"
    text = server.read_text()
    call = "embed.StartEtcd(cfg)"
    if text.count(call) != 1:
        sys.exit(f"FAILED: {server} does not call {call} once: adapt {HERE}/program.go to this version")
    server.write_text(text.replace(call, "startProgram(cfg)"))
    shutil.copy(HERE / "program.go", server.parent)

    for name in ["go.mod", "go.sum"]:
        shutil.copy(KUBERNETES_PINS / name, place)
    go(KUBERNETES_PINS, "mod", "edit", f"-replace={APISERVER}={copy}", place / "go.mod")
    return place / "go.mod"


def complete_kubernetes(place: Path) -> Path:
    """Returns a copy of Kubernetes with what its tests need from the repository, and what a Go module does not preserve."""
    copy = place / "kubernetes"
    copy_sources(sources_of(KUBERNETES_PINS, KUBERNETES), copy)
    api = copy / "staging/src/k8s.io/api"
    api.parent.mkdir(parents=True, exist_ok=True)
    api.symlink_to(sources_of(KUBERNETES_PINS, "k8s.io/api"))
    (copy / "test/integration/client/testdata/exec-plugin.sh").chmod(0o755)
    return copy


def build(suite: str, place: Path) -> list[Package]:
    module, directories = SUITES[suite]
    # Tests of Kubernetes find their data by the path of their source file, which -trimpath would remove.
    flags = ["-vet=off", "-buildvcs=false", "-gcflags=all=-dwarf=false", "-ldflags=-w"]
    if module == ETCD_TESTS:
        pins = ETCD_PINS
        # Without this tag, `common` would embed etcd.
        flags += ["-trimpath", "-tags=e2e"]
    else:
        pins = KUBERNETES_PINS
        flags.append(f"-modfile={patch_apiserver(place)}")

    sources = complete_kubernetes(place) if module == KUBERNETES else sources_of(pins, module)
    packages = []
    for directory in directories:
        print(f"building {module}/{directory}", flush=True)
        binary = place / suite / f"{Path(directory).name}.test"
        go(pins, "test", "-c", *flags, "-o", binary, f"{module}/{directory}")
        packages.append(Package(suite, module, sources, directory, binary))
    return packages
