#!/usr/bin/env python3
"""Runs the image of KUORUM_BIN under kubeadm on two nodes, which pods.py does not have.

Everything runs in namespaces of its own, and ends with the script.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from kubeadm import check_kubeadm, start_control_plane
from kuorum import NO_CLOUD_IDENTITY
from packages import build, run, unpack_image

TOOLS = ["etcd", "etcdctl", "ip", "kube-apiserver", "kubeadm", "kubectl", "openssl", "umoci", "unshare"]


def check() -> None:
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
    for name in [tag, f"{tag}.1"]:
        Path("images", name).symlink_to(Path("image/rootfs").resolve())
    check_kubeadm(start_control_plane(tag), f"{tag}.1")


def main() -> None:
    if sys.argv[1:] == ["--isolated"] and os.getpid() == 1:
        check()
        return
    if missing := [tool for tool in TOOLS if not shutil.which(tool)]:
        sys.exit(f"these programs must be in PATH: {', '.join(missing)}")
    if os.getuid():
        sys.exit("this check mounts file systems, and must run as root")
    scratch = Path(tempfile.mkdtemp())
    build(scratch / "packages")
    unpack_image(scratch / "packages", scratch / "image")
    env = {"PATH": os.environ["PATH"], "HOME": str(scratch), "PYTHONUNBUFFERED": "1", **NO_CLOUD_IDENTITY}
    isolate = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
    script = [sys.executable, os.path.abspath(__file__), "--isolated"]
    if subprocess.run([*isolate, *script], cwd=scratch, env=env, check=False).returncode:
        sys.exit(f"FAILED: the logs are in {scratch}")
    shutil.rmtree(scratch)
    print("ok")


if __name__ == "__main__":
    main()
