"""The procedures of kubeadm.md, on the control plane of one-node.sh. kubeadm_join.py has the second node that a join needs."""

import itertools
import re
import threading
import time
from pathlib import Path

from pods_site import BACKUPS, Need, Site, block, scenario

CONFIG = Path("/etc/kubernetes/kubeadm.yaml")
MANIFEST = Path("/etc/kubernetes/manifests/etcd.yaml")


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
        save = {"NODE": "node", "kuorum status": "kuorum snapshot save - >snapshot.db"}
        site.sh(f"{block('kubeadm.md', 'Check the health', 0, save)}kuorum snapshot verify snapshot.db")
        tag = MANIFEST.read_text().split("image: localhost/kuorum/etcd:")[1].split()[0]
        check_backups(site, tag)
        check_upgrade(site, tag)
    finally:
        stop.set()
        writer.join()
    assert written and set(written) <= set(site.sh("kubectl get configmaps -o name").split())
