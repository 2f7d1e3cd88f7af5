#!/usr/bin/env python3
"""Usage: release.py PACKAGES [ROOT]

Checks the packages of `make release`. The amd64 members run in a copy of ROOT/lib64, which has glibc 2.28. The arm64 member runs
under qemu-user, on the glibc of its image. Without ROOT, only the packages of this machine's architecture run, on its own glibc.
"""

import base64
import filecmp
import os
import re
import shutil
import sys
import tempfile
from pathlib import Path
from urllib.error import HTTPError

from kuorum import Cluster, wait_for
from packages import WORKSPACE, check_deb, check_image, check_tarball, native, only, run, unpack_image

# One of each kind of part that the binary has.
PARTS = ["tokio", "boon", "quickjs", "wasi-libc", "jemalloc", "rust-std", "preact"]
# A member compiles plugins in a child, /proc/self/exe. So the root needs /proc, and qemu needs binfmt_misc, of which a user
# namespace has its own since Linux 6.7. The data directories have the same relative paths in the root and outside.
MEMBER = r"""#!/bin/sh
[ "$1" = "--name=$ARM64_MEMBER" ] || exec unshare --map-root-user --pid --fork --root=. --mount-proc /bin/kuorum "$@"
exec unshare --map-root-user --mount sh -ec '
  mount -t binfmt_misc none proc
  printf %s ":arm64:M:18:\xb7\x00::$PWD/qemu:" >proc/register
  exec ./qemu "$PWD/../arm64/bin/kuorum" "$@"' sh "$@"
"""


def unpack(packages: Path, architecture: str) -> None:
    """Unpacks the tarball into the directory `architecture`, and compares the .deb and the image with it."""
    prefix, deb = Path(architecture), Path(f"deb-{architecture}")
    prefix.mkdir()
    run("tar", "-xf", only(packages, f"*-{architecture}.tar.gz"), "-C", prefix, "--strip-components=1")
    run("dpkg-deb", "--extract", only(packages, f"*_{architecture}.deb"), deb)
    image = unpack_image(packages, Path(f"image-{architecture}"), architecture)
    assert all(filecmp.cmp(prefix / "bin/kuorum", other / "bin/kuorum", shallow=False) for other in [deb / "usr", image / "usr/local"])
    for root in [prefix, deb / "usr", image / "usr"]:
        for name in ["THIRD-PARTY-NOTICES", "sbom.cdx.json"]:
            text = (root / "share/doc/kuorum" / name).read_text()
            assert all(part in text for part in PARTS), f"{name} in {root} lacks a part"
            assert "/.cargo/" not in text and "/tmp/" not in text, f"{name} has a path of the build machine"
    print(f"ok: the packages for {architecture} have one binary, the notices and the SBOM")


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def put(cluster: Cluster, number: int, value: str, key: str = "YQ==") -> str:
    """Returns "ok", or the reason of the failure."""
    try:
        cluster.ask(number, "kv/put", key=key, value=value)
    except OSError as error:
        return error.read().decode() if isinstance(error, HTTPError) else str(error)
    return "ok"


def check_members(cluster: Cluster) -> None:
    wait_for("each member serves a put", lambda: all(put(cluster, number, "Yg==") == "ok" for number in range(3)), 120)
    wait_for("each enforces the plugin", lambda: all("longer than" in put(cluster, number, "AAAA" * 400) for number in range(3)), 120)
    assert all(cluster.ask(number, "kv/range", key="YQ==", revision=2)["kvs"][0]["value"] == "Yw==" for number in range(3))
    assert len({cluster.ask(number, "maintenance/hashkv", revision=5)["hash"] for number in range(3)}) == 1
    cluster.stop()


def check_cluster() -> Cluster:
    """Three members each compile and enforce a plugin. Returns them stopped."""
    cluster = Cluster(".", 3, variables=())
    assert put(cluster, 0, "Yw==") == "ok"
    for arguments in [["load", f"{WORKSPACE}/tests/data/golden/c-guard.wasm", "--wait=180", "--deadline-ms=1000"], ["activate", "c-guard"]]:
        run("bin/kuorum", "plugin", *arguments, f"--endpoints=127.0.0.1:{cluster.ports[1]}")
    check_members(cluster)
    return cluster


def check_mixed_cluster() -> None:
    os.environ["ARM64_MEMBER"] = "n0"
    cluster = check_cluster()
    print("ok: one arm64 and two amd64 members form a cluster, and each compiles a plugin")
    os.environ["ARM64_MEMBER"] = "n1"
    for member in cluster.members:
        member.start()
    check_members(cluster)
    print("ok: each architecture opens the data of the other")


def check_operation(architecture: str, *program: str) -> None:
    """One member loads the README's script and backs up. A second one restores that backup. All commands are the package's."""
    first, second, backups = (Path(f"{architecture}-{name}") for name in ["first", "second", "backups"])
    for directory in [first, second, backups]:
        directory.mkdir()
    readme = Path(f"../{architecture}/share/doc/kuorum/README.md").read_text()
    Path("replicas.js").write_text(re.findall(r"```js\n(.*?)```", readme, re.DOTALL)[0])

    key = encoded("/apps/web")

    def is_enforced(cluster: Cluster) -> bool:
        return "needs 1 to 9 replicas" in put(cluster, 0, encoded("300"), key=key)

    cluster = Cluster(first, 1, flags=[f"--backup-to={backups}"], variables=())
    for arguments in [["load", "replicas.js", "--wait=600", "--deadline-ms=1000"], ["activate", "replicas"]]:
        run(*program, "plugin", *arguments, f"--endpoints=127.0.0.1:{cluster.ports[0]}")
    assert put(cluster, 0, encoded("3"), key=key) == "ok"
    assert is_enforced(cluster)
    run(*program, "backup", "now", f"--endpoints=127.0.0.1:{cluster.ports[0]}")
    cluster.stop()
    shutil.rmtree(first / "n0")
    run(*program, "backup", "verify", backups)
    cluster = Cluster(second, 1, flags=[f"--restore-from={backups}"], variables=())
    wait_for("the restored member enforces the script", lambda: is_enforced(cluster), 600)
    assert cluster.ask(0, "kv/range", key=key)["kvs"][0]["value"] == encoded("3")
    cluster.stop()
    print(f"ok: on {architecture}, a member serves, loads a script, backs up and restores")


def check_natively(packages: Path) -> None:
    unpack(packages, native())
    os.chdir(native())
    os.environ["KUORUM_BIN"] = "bin/kuorum"
    check_cluster()
    print(f"ok: three {native()} members form a cluster, and each compiles a plugin")
    check_operation(native(), "bin/kuorum")


def check_both_architectures(packages: Path, old_root: Path, scratch: Path) -> None:
    for architecture in ["amd64", "arm64"]:
        unpack(packages, architecture)
    os.chdir("amd64")
    shutil.copytree(old_root / "lib64", "lib64", symlinks=True)
    Path("proc").mkdir()
    for name, script in [("member", MEMBER), ("qemu", f'#!/bin/sh\nexec qemu-aarch64 -L {scratch}/image-arm64/rootfs "$@"\n')]:
        Path(name).write_text(script)
        Path(name).chmod(0o755)
    run("./qemu", "../image-arm64/rootfs/usr/local/bin/etcdctl", "version")
    os.environ["KUORUM_BIN"] = "./member"
    check_mixed_cluster()
    os.environ["ARM64_MEMBER"] = ""
    check_operation("amd64", "bin/kuorum")
    os.environ["ARM64_MEMBER"] = "n0"
    check_operation("arm64", "./qemu", "../arm64/bin/kuorum")


def main(packages: Path, old_root: Path | None = None) -> None:
    if old_root and not (old_root / "lib64/libc-2.28.so").exists():
        sys.exit(f"{old_root} has no lib64/libc-2.28.so: run node/packaging/prepare-runner.sh test, or set GLIBC_ROOT")
    assert run("sha256sum", "--check", "SHA256SUMS", cwd=packages).count(": OK") == 7
    scratch = Path(tempfile.mkdtemp())
    print(f"After a failure, the logs stay in {scratch}")
    os.chdir(scratch)
    for check in [check_tarball, check_deb, check_image]:
        check(packages, scratch)
    if old_root:
        check_both_architectures(packages, old_root, scratch)
    else:
        check_natively(packages)
    shutil.rmtree(scratch)


if __name__ == "__main__":
    main(*(Path(argument).resolve() for argument in sys.argv[1:]))
