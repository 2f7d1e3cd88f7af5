"""The procedures of kubeadm.md, on the control plane of one-node.sh. kubeadm_join.py has the second node that a join needs."""

import itertools
import json
import os
import re
import signal
import threading
import time
from pathlib import Path

from pods_recovery import IDENTITY, RECIPIENT
from pods_site import BACKUPS, Need, Site, block, scenario

CONFIG = Path("/etc/kubernetes/kubeadm.yaml")
MANIFEST = Path("/etc/kubernetes/manifests/etcd.yaml")
PKI = Path("/etc/kubernetes/pki/etcd")
RESTORE = "Restore a cluster"
# What --notify-clients adds to the revision.
BUMP = 1_000_000_000


def configure(site: Site, etcd: str) -> None:
    """Writes the operator's kubeadm.yaml: that of the node, with another section `etcd`."""
    (site.home / "kubeadm.yaml").write_text(re.sub(r"(?m)^etcd: .*\n", lambda _: etcd, CONFIG.read_text()))


def status_shows(site: Site, *words: str) -> None:
    status = block("kubeadm.md", "Check the health", 0, {"NODE": "node"})

    def shows() -> bool:
        done = site.attempt(status)
        return done.returncode == 0 and all(re.search(word, done.stdout) for word in words)

    site.until(f"status shows {words}", shows)


def check_backups(site: Site, tag: str) -> None:
    site.start_s3()
    target = BACKUPS.replace("//s3:", f"//{site.get('service s3')['spec']['clusterIP']}:")
    site.sh(block("kubeadm.md", "Enable backups", 0, {"= KEY_ID": "= key", "= SECRET_KEY": "= secret"}))
    configure(site, block("kubeadm.md", "Enable backups", 1, {"TAG": tag, BACKUPS: target}))
    site.sh(block("kubeadm.md", "Enable backups", 2))
    status_shows(site, "backup target: +s3://my-backups", "last backup: +revision")

    # The node's /var/lib is its own, and /mnt is not.
    share = {"/mnt/backups": "/var/lib/share"}
    Path("/var/lib/share").mkdir()
    Path("/etc/kubernetes/patches/etcd-backups.yaml").write_text(block("kubeadm.md", "Back up to a directory", 0, share))
    configure(site, block("kubeadm.md", "Enable backups", 1, {"TAG": tag, BACKUPS: "/var/lib/share"}))
    site.sh(block("kubeadm.md", "Enable backups", 2))
    status_shows(site, "backup target: +/var/lib/share", "last backup: +revision")
    site.sh("kuorum backup verify /var/lib/share")


def check_upgrade(site: Site, tag: str) -> None:
    certificate = Path("/etc/kubernetes/pki/etcd/server.crt")
    before = certificate.read_text()
    site.sh(f"ctr -n k8s.io images tag localhost/kuorum/etcd:{tag} localhost/kuorum/etcd:{tag}.1")
    site.sh(f"sed -i 's/imageTag: .*/&.1/' kubeadm.yaml; {block('kubeadm.md', 'Enable backups', 2).splitlines()[0]}")
    skipped = "--skip-phases=preflight,kubelet-config,addon,post-upgrade"
    site.sh(f"kubeadm upgrade node --patches /etc/kubernetes/patches {skipped} --kubeconfig /etc/kubernetes/admin.conf")
    assert f"etcd:{tag}.1" in MANIFEST.read_text() and certificate.read_text() != before
    status_shows(site, "backup target: +/var/lib/share")

    before = certificate.read_text()
    site.sh("kubeadm certs renew all")
    assert certificate.read_text() != before
    served = "openssl s_client -connect 127.0.0.1:2379"
    site.until("the new certificate is served", lambda: certificate.read_text() in site.attempt(served).stdout)


def in_member(command: str) -> str:
    """The guide's command line for `kuorum status`, with another subcommand."""
    return block("kubeadm.md", "Check the health", 0, {"NODE": "node", "kuorum status": f"kuorum {command}"})


def config_maps(site: Site) -> set[str]:
    return set(site.sh("kubectl get configmaps -o name").split())


def restart_kubelet(site: Site) -> None:
    """Stands in for systemctl. The node has its own PID namespace, and one-node.sh restarts a kubelet that exits."""
    assert block("kubeadm.md", RESTORE, 4).strip() == "systemctl restart kubelet"
    (old,) = site.sh("pgrep -x kubelet").split()
    os.kill(int(old), signal.SIGTERM)
    site.until("a new kubelet runs", lambda: site.attempt("pgrep -x kubelet").stdout.split() not in ([], [old]))


def restore(site: Site, source: str, flag: str) -> int:
    """Follows the runbook, and repeats each step that changes files. Returns the revision of the restored cluster."""
    usual = MANIFEST.read_text()
    (peer_url,) = re.findall(r"--initial-advertise-peer-urls=(\S+)", usual)
    values = {BACKUPS: source, "=ALL": f"=node={peer_url} {flag}"}
    stop, start, check, resume = (block("kubeadm.md", RESTORE, number, values if number == 1 else None) for number in range(4))

    earlier = set(Path("/var/lib").glob("etcd.old-*/member/wal"))
    # The directory for the old data is named after the current second.
    site.sh(f"{stop}sleep 1\n{stop}")
    assert len(set(Path("/var/lib").glob("etcd.old-*/member/wal")) - earlier) == 1
    # The usual manifest would bootstrap an empty cluster now.
    site.fails(resume)
    assert not list(MANIFEST.parent.iterdir())

    site.sh(start + start)
    site.until("the member has restored", lambda: site.attempt(check).returncode == 0)
    site.sh(resume)
    # These may fail, but must change nothing.
    site.attempt(resume)
    site.attempt(start)
    assert MANIFEST.read_text() == usual and not MANIFEST.with_name("restore.yaml").exists()

    restart_kubelet(site)
    site.until("the API server is ready", lambda: site.attempt("kubectl get --raw /readyz").returncode == 0)
    site.until("the restored cluster takes a backup", lambda: site.attempt(in_member("backup now")).returncode == 0)
    return int(json.loads(site.sh("kubectl get --raw /api/v1/namespaces"))["metadata"]["resourceVersion"])


def check_restore(site: Site) -> None:
    """Restores the encrypted backups in the directory of `check_backups`, and then a snapshot that is older than they are."""
    # kubeadm gives the second flag to a node that has joined. A restore refuses it.
    flags = [("backup-recipients", RECIPIENT), ("initial-cluster-state", "existing")]
    lines = "".join(f"      - {{name: {name}, value: {value}}}\n" for name, value in flags)
    config = site.home / "kubeadm.yaml"
    config.write_text(config.read_text().replace("    extraEnvs:\n", f"{lines}    extraEnvs:\n"))
    site.sh(block("kubeadm.md", "Enable backups", 2))

    def is_encrypted() -> bool:
        done = site.attempt(f"{in_member('backup now')}kuorum backup verify /var/lib/share")
        return "key missing" in done.stdout + done.stderr

    site.until("the backups are encrypted", is_encrypted)
    site.until("a snapshot is saved", lambda: site.attempt(in_member(f"snapshot save - >{PKI}/snapshot.db")).returncode == 0)
    in_snapshot = config_maps(site)
    site.sh(f"kubectl create configmap later; {in_member('backup now')}")

    (PKI / "key.txt").write_text(f"{IDENTITY}\n")
    first = restore(site, "/var/lib/share", f"--restore-identity={PKI}/key.txt")
    assert first > BUMP and config_maps(site) == in_snapshot | {"configmap/later"}
    status_shows(site, "backup target: +/var/lib/share")

    second = restore(site, f"{PKI}/snapshot.db", "--initial-cluster-token=second")
    assert second > first + BUMP // 2 and config_maps(site) == in_snapshot
    site.until("status warns of the later backups", lambda: "backup-ahead" in site.attempt(in_member("status")).stdout)
    site.sh(in_member("backup now --accept-loss"))
    status_shows(site, "backup target: +/var/lib/share")


@scenario(Need.CONTROL_PLANE)
def kubeadm(site: Site) -> None:
    """Fault 10: plain `status` did not suggest TLS, and the guide had no backups."""
    written: list[str] = []
    stop = threading.Event()

    def write() -> None:
        for number in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
            if site.attempt(f"kubectl create configmap c{number} --request-timeout=10s").returncode == 0:
                written.append(f"configmap/c{number}")
            time.sleep(1)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        said = site.fails("kubectl exec -n kube-system etcd-node -- kuorum status", "serves only TLS", "--cacert")
        assert "may have been done" not in said
        status_shows(site, "healthy")
        site.sh(f"{in_member('snapshot save - >snapshot.db')}kuorum snapshot verify snapshot.db")
        tag = MANIFEST.read_text().split("image: localhost/kuorum/etcd:")[1].split()[0]
        check_backups(site, tag)
        check_upgrade(site, tag)
    finally:
        stop.set()
        writer.join()
    assert written and set(written) <= config_maps(site)
    check_restore(site)
