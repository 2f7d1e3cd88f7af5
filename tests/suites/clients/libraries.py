#!/usr/bin/env python3
"""Client libraries run their own tests against Kuorum: etcd-client (Rust), etcd3gw and aetcd (Python).

The first argument is a directory for what is downloaded and built. The tests look for a server at
127.0.0.1:2379, so nobody else may listen there.
"""

import contextlib
import json
import pathlib
import shutil
import socket
import subprocess
import sys
import tarfile
import tempfile
import venv

from kuorum import Cluster

PORT = 2379
NEEDED = {
    "cargo": "It comes with Rust.",
    "etcdctl": "`make oracle` builds it.",
    "protoc": "Debian has it in the package protobuf-compiler, conda-forge in libprotobuf.",
}
RUST = "etcd-client", "0.21.1"
PYTHON = ("etcd3gw", "2.8.0"), ("aetcd", "1.0.0")
# etcdctl has lost a command that this one uses.
LEFT_OUT = "--deselect=tests/integration/test_maintenance.py::test_snapshot"
PYTEST = "pytest==9.2.0", "pytest-asyncio==1.5.0", "pytest-mock==3.17.0", "oslotest==6.2.0"


def run(*command, **options):
    print("+", *command, flush=True)
    return subprocess.run([str(part) for part in command], **options).returncode == 0


def rust_sources(place):
    """A copy of the crate, which comes with its tests."""
    name, version = RUST
    sources = place / f"{name}-{version}"
    if not sources.exists():
        finder = place / "finder"
        (finder / "src").mkdir(parents=True, exist_ok=True)
        (finder / "src" / "lib.rs").touch()
        (finder / "Cargo.toml").write_text(
            f'[package]\nname = "finder"\n[dependencies]\n{name} = "={version}"\n[workspace]\n'
        )
        found = subprocess.check_output(["cargo", "metadata", "--format-version=1"], cwd=finder)
        packages = json.loads(found)["packages"]
        manifest = next(package["manifest_path"] for package in packages if package["name"] == name)
        shutil.copytree(pathlib.Path(manifest).parent, sources)
        with open(sources / "Cargo.toml", "a") as manifest:
            manifest.write("\n[workspace]\n")
    return sources


def python_sources(place, pip):
    """The libraries' archives of sources, unpacked. The libraries are installed with what their tests need."""
    for name, version in PYTHON:
        sources = place / f"{name}-{version}"
        if not sources.exists():
            run(pip, "download", "-q", "--no-deps", "--no-binary=:all:", "-d", place, f"{name}=={version}", check=True)
            with tarfile.open(f"{sources}.tar.gz") as archive:
                archive.extractall(place, filter="data")
            run(pip, "install", "-q", sources, *PYTEST, check=True)
        yield sources


@contextlib.contextmanager
def kuorum(*flags):
    """A new member, where the tests look for it."""
    with socket.socket() as probe:
        if probe.connect_ex(("127.0.0.1", PORT)) == 0:
            sys.exit(f"somebody listens on port {PORT}: the tests of the libraries need it")
    with tempfile.TemporaryDirectory(prefix="kuorum-libraries-") as directory:
        cluster = Cluster(directory, 1, PORT, flags)
        try:
            yield
        finally:
            cluster.stop()


def main():
    place = pathlib.Path(sys.argv[1]).absolute()
    place.mkdir(parents=True, exist_ok=True)
    for program, hint in NEEDED.items():
        if not shutil.which(program):
            sys.exit(f"{program} is missing: put it on PATH. {hint}")
    if not (place / "python").exists():
        venv.create(place / "python", with_pip=True)
    python = place / "python" / "bin"
    etcd3gw, aetcd = python_sources(place, python / "pip")
    crate = rust_sources(place)
    run("cargo", "test", "--tests", "--no-run", cwd=crate, check=True)

    passed = []
    # What the crate's Justfile sets: a user, tokens that end soon, and messages so small that streams come in pieces.
    with kuorum("--auth-token-ttl=2", "--max-request-bytes=10240"):
        run("etcdctl", "user", "add", "root", "--new-user-password=rootpwd", check=True)
        run("etcdctl", "user", "grant-role", "root", "root", check=True)
        # One test needs a fourth member with a name in the network.
        passed.append(run("cargo", "test", "--tests", "--", "--include-ignored", "--skip=test_cluster", cwd=crate))
    with kuorum():
        passed.append(run(python / "pytest", "-q", cwd=etcd3gw))
    with kuorum():
        passed.append(run(python / "pytest", "-q", "-o", "addopts=", LEFT_OUT, cwd=aetcd))
    sys.exit(0 if all(passed) else "FAILED: not all tests of the libraries pass")


if __name__ == "__main__":
    main()
