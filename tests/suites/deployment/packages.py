#!/usr/bin/env python3
"""Packages the binary KUORUM_BIN, and has the tarball, the .deb and the image each serve a put. Installs nothing."""

import filecmp
import json
import os
import socket
import subprocess
import sys
import tarfile
import tempfile
import urllib.request
from pathlib import Path

from kuorum import Process, free_port

WORKSPACE = Path(__file__).resolve().parents[3]
START_SECONDS_MAX = 60


def run(*command: str | Path, cwd: Path | None = None) -> str:
    """The output of a command that must succeed."""
    done = subprocess.run(command, cwd=cwd, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
    if done.returncode != 0:
        sys.exit(f"FAILED: {' '.join(map(str, command))}\n{done.stdout}")
    return done.stdout


def only(directory: Path, pattern: str) -> Path:
    (path,) = directory.glob(pattern)
    return path


def native() -> str:
    return run("dpkg", "--print-architecture").strip()


def build(packages: Path, umask: str = "022") -> None:
    script = WORKSPACE / "node/packaging/build.sh"
    run("sh", "-c", f'umask {umask} && GZIP_LEVEL=1 exec "$@"', "sh", script, os.environ["KUORUM_BIN"], packages)


def unpack_image(packages: Path, bundle: Path, architecture: str | None = None) -> Path:
    """Unpacks one architecture's image, by default this machine's, with umoci, which verifies every digest. Returns its root."""
    layout = bundle.with_suffix(".layout")
    layout.mkdir()
    run("tar", "-xf", only(packages, "*.oci.tar"), "-C", layout)
    # umoci cannot choose an architecture.
    (named,) = json.loads((layout / "index.json").read_text())["manifests"]
    index = json.loads((layout / "blobs" / named["digest"].replace(":", "/")).read_text())
    (chosen,) = (image for image in index["manifests"] if image["platform"]["architecture"] == (architecture or native()))
    (layout / "index.json").write_text(json.dumps(index | {"manifests": [named | chosen]}))
    rootless = ["--rootless"] if os.getuid() else []
    run("umoci", "unpack", *rootless, "--image", f"{layout}:{run('umoci', 'list', '--layout', layout).strip()}", bundle)
    return bundle / "rootfs"


def check_put(command: list[str | Path], log: Path, data: Path) -> None:
    """Starts a member as systemd does, and writes as soon as it reports that it is ready."""
    client, peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    flags = [f"--data-dir={data}", f"--initial-cluster=default={peer}"]
    flags += [f"--listen-client-urls={client}", f"--advertise-client-urls={client}"]
    flags += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0{log}")
        systemd.settimeout(START_SECONDS_MAX)
        member = Process([*command, *flags], log, env={**os.environ, "NOTIFY_SOCKET": f"@{log}"})
        try:
            while b"READY=1" not in systemd.recv(4096):
                pass
            direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with direct.open(f"{client}/v3/kv/put", b'{"key": "YQ==", "value": "Yg=="}', START_SECONDS_MAX) as response:
                assert json.load(response)["header"]["revision"] == "2"
        except OSError as error:
            sys.exit(f"FAILED: {log.stem} serves no put: {error}\n{log.read_text()}")
        finally:
            member.kill()
    print(f"ok: the {log.stem} serves a put")


def check_tarball(packages: Path, scratch: Path) -> None:
    prefix = scratch / "prefix"
    prefix.mkdir()
    run("tar", "-xf", only(packages, f"*-{native()}.tar.gz"), "-C", prefix, "--strip-components=1")
    for name in ["man/man1/kuorum.1.gz", "bash-completion/completions/kuorum", "doc/kuorum/LICENSE", "doc/kuorum/LICENSE-preact"]:
        assert (prefix / "share" / name).stat().st_size > 0, name
    assert "\n### backup-ahead\n" in (prefix / "share/doc/kuorum/node/docs/troubleshooting.md").read_text()
    assert ".symtab" not in run("readelf", "--sections", prefix / "bin/kuorum")
    check_put([prefix / "bin/kuorum"], scratch / "tarball.log", prefix / "data")


def check_deb(packages: Path, scratch: Path) -> None:
    root, deb = scratch / "deb", only(packages, f"*_{native()}.deb")
    run("dpkg-deb", "--raw-extract", deb, root)
    run("md5sum", "--check", "DEBIAN/md5sums", cwd=root)
    assert "libc6 (>= " in run("dpkg-deb", "--field", deb, "Depends")
    conffiles = (root / "DEBIAN/conffiles").read_text().split()
    assert conffiles == ["/etc/default/kuorum", "/etc/needrestart/conf.d/kuorum.conf"], conffiles
    assert all((root / name.lstrip("/")).is_file() for name in conffiles)
    check_needrestart(root)
    assert "\nExecStart=/usr/bin/kuorum\n" in (root / "usr/lib/systemd/system/kuorum.service").read_text()
    check_put([root / "usr/bin/kuorum"], scratch / "deb.log", root / "data")


def check_needrestart(root: Path) -> None:
    """needrestart evaluates the file after its own overrides, and skips each unit whose pattern there has the value 0."""
    program = """
        use strict;
        my %nrconf = (override_rc => {qr(^dbus) => 0});
        my ($file, @units) = @ARGV;
        eval do { local (@ARGV, $/) = $file; <> };
        die $@ if $@;
        my @skipped = grep { !$nrconf{override_rc}{$_} } keys %{$nrconf{override_rc}};
        for my $unit (@units) { print "$unit " if grep { $unit =~ $_ } @skipped }
    """
    skipped = ["dbus.service", *(unit.name for unit in (root / "usr/lib/systemd/system").iterdir())]
    found = run("perl", "-we", program, root / "etc/needrestart/conf.d/kuorum.conf", *skipped, "ssh.service", "kuorum-exporter.service")
    assert found.split() == skipped, found
    print("ok: needrestart skips the units of the deb")


def check_image(packages: Path, scratch: Path) -> None:
    root = unpack_image(packages, scratch / "image")
    process = json.loads((scratch / "image/config.json").read_text())["process"]
    assert process["user"]["uid"] == 0, "kubeadm's manifest names no user, and its keys belong to root"
    assert "PATH=/usr/local/bin" in process["env"]
    (docker,) = json.loads((scratch / "image.layout/manifest.json").read_text())
    assert all((scratch / "image.layout" / blob).is_file() for blob in [docker["Config"], *docker["Layers"]])
    with tarfile.open(only(packages, "*.tgz")) as chart:
        description = chart.extractfile("kuorum/Chart.yaml")
        assert description and f"appVersion: {docker['RepoTags'][0].split(':')[1]}\n".encode() in description.read()
    as_root = ["--map-root-user"] if os.getuid() else []
    for tool in ["etcdctl", "etcdutl"]:
        assert f"{tool} version: 3.7" in run("unshare", *as_root, f"--root={root}", f"/usr/local/bin/{tool}", "version")
        assert (root / f"usr/share/doc/etcd-tools/go.etcd.io/etcd/{tool}/v3/LICENSE").is_file()
    check_put(["unshare", *as_root, f"--root={root}", "/usr/local/bin/etcd"], scratch / "image.log", Path("/var/lib/etcd"))


def main() -> None:
    with tempfile.TemporaryDirectory() as directory:
        scratch = Path(directory)
        packages, again = scratch / "packages", scratch / "once more"
        build(packages)
        assert run("sha256sum", "--check", "SHA256SUMS", cwd=packages).count(": OK") == 4
        for check in [check_tarball, check_deb, check_image]:
            check(packages, scratch)
        build(again, umask="077")
        assert filecmp.cmp(packages / "SHA256SUMS", again / "SHA256SUMS", shallow=False), "a second build differs"
        print("ok: a second build has the same bytes")


if __name__ == "__main__":
    main()
