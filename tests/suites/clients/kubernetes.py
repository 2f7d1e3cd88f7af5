#!/usr/bin/env python3
"""Kubernetes keeps its objects in Kuorum, while certificates change and the leader is killed.

`kubeadm` makes the certificates and the flags of three members and of a control plane. All of them run on loopback.
Clients write and watch objects meanwhile. At the end every object has to be there as the API server has confirmed it.

The first argument is the directory with the programs of Kubernetes. With `--etcd PROGRAM`, etcd takes the place of Kuorum.
The file etcd.json in that directory then says how it did, and runs of Kuorum are compared with it.

With `--take-over PROGRAM`, Kubernetes starts on that etcd. Kuorum follows each member and takes its place, and nothing else changes.
"""

import argparse
import base64
import collections
import contextlib
import http.client
import json
import os
import pathlib
import re
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import time
import urllib.request

from kuorum import Cluster, Process, free_port, wait_for
from objects import KINDS, MARK, Api, Watcher, Writer, add_nodes, content, includes, key_of, mark_of, pods_are_there

# The address that kubeadm writes into the flags. It refuses loopback. Nothing is sent there.
ADDRESS = "192.0.2.1"
WRITERS = 4
# How long clients write after each change.
CALM_SECONDS = 10


class Node:
    """A directory with the certificates and the flags that kubeadm makes for a node."""

    def __init__(self, programs, directory, name, port):
        self.programs, self.directory, self.port = programs, directory / name, port
        self.pki, self.config = self.directory / "pki", self.directory / "kubeadm.yaml"
        self.processes = []
        self.directory.mkdir()
        version = subprocess.check_output([programs / "kubeadm", "version", "--output=short"], text=True).strip()
        documents = (
            {
                "kind": "InitConfiguration",
                "nodeRegistration": {"name": name},
                "localAPIEndpoint": {"advertiseAddress": ADDRESS, "bindPort": port},
            },
            {
                "kind": "ClusterConfiguration",
                "kubernetesVersion": version,
                "certificatesDir": str(self.pki),
                "apiServer": {"certSANs": ["127.0.0.1"]},
                "etcd": {"local": {"dataDir": str(self.directory / "data")}},
            },
        )
        api = {"apiVersion": "kubeadm.k8s.io/v1beta4"}
        self.config.write_text("\n---\n".join(json.dumps(api | document) for document in documents))

    def kubeadm(self, *command):
        subprocess.run(
            [self.programs / "kubeadm", *command, f"--config={self.config}"],
            env=os.environ | {"KUBEADM_INIT_DRYRUN_DIR": str(self.directory)},
            stdout=subprocess.DEVNULL,
            check=True,
        )

    def start(self, name, program=None, **changes):
        """Starts a program with the flags of its manifest, but for some changes."""
        manifest = (self.directory / f"{name}.yaml").read_text()
        flags = dict(re.findall(r"^ *- --([a-z-]+)=(.*)$", manifest, re.MULTILINE))
        flags |= {flag.replace("_", "-"): value for flag, value in changes.items()}
        command = [program or self.programs / name, *(f"--{flag}={value}" for flag, value in flags.items())]
        self.processes.append(Process(command, self.directory / f"{name}.log"))
        return self.processes[-1]

    def show(self, tls):
        """Makes a client show this node's certificate."""
        tls.load_cert_chain(self.pki / "etcd/healthcheck-client.crt", self.pki / "etcd/healthcheck-client.key")

    def tls(self):
        """What a client on this node needs to speak to the members."""
        tls = ssl.create_default_context(cafile=self.pki / "etcd/ca.crt")
        self.show(tls)
        return tls

    def believe(self, *authorities):
        """Gives these authorities to the member. The first one signs."""
        place = self.pki / "etcd"
        place.mkdir(parents=True, exist_ok=True)
        (place / "ca.crt").write_bytes(b"".join((node.pki / "etcd/ca.crt").read_bytes() for node in authorities))
        (place / "ca.key").write_bytes((authorities[0].pki / "etcd/ca.key").read_bytes())


class Follower(Process):
    """Kuorum beside an etcd member, with the flags of that member."""

    def __init__(self, node, etcd):
        super().__init__([os.environ["KUORUM_BIN"], "--follow-etcd", *etcd.command[1:]], node.directory / "kuorum.log")
        self.status = node.directory / "data/member/takeover/status.json"
        node.processes.append(self)

    def agrees(self):
        status = json.loads(self.status.read_text()) if self.status.exists() else {}
        return (status.get("state"), status.get("hashes")) == ("ready", "agree")

    def takeover(self):
        """The log line of the takeover, once there is one."""
        lines = self.log.read_text(errors="replace").split("\n")[:-1]
        return next((json.loads(line) for line in lines if "took over the data of etcd" in line), None)


class Members(Cluster):
    """Members that ask everybody for a certificate."""

    scheme = "https"

    def __init__(self, program, nodes):
        self.nodes, self.ports, self.peer_ports = nodes, [free_port() for _ in nodes], [free_port() for _ in nodes]
        peers = [f"https://127.0.0.1:{port}" for port in self.peer_ports]
        everybody = ",".join(f"{node.directory.name}={peer}" for node, peer in zip(nodes, peers))
        self.members = [
            node.start(
                "etcd",
                program,
                listen_client_urls=f"https://127.0.0.1:{port}",
                advertise_client_urls=f"https://127.0.0.1:{port}",
                listen_peer_urls=peer,
                initial_advertise_peer_urls=peer,
                initial_cluster=everybody,
                listen_metrics_urls=f"http://127.0.0.1:{free_port()}",
            )
            for node, port, peer in zip(nodes, self.ports, peers)
        ]
        wait_for("the members have a leader", self.is_complete, 60)

    def tls(self):
        return self.nodes[0].tls()

    def show_their_files(self):
        """Whether clients and members are shown the certificates that the files have now."""
        files = [node.pki / "etcd" / name for name in ("server.crt", "peer.crt") for node in self.nodes]
        try:
            shown = [certificate_at(port, self.tls()) for port in (*self.ports, *self.peer_ports)]
        except OSError:
            return False
        return shown == [ssl.PEM_cert_to_DER_cert(file.read_text()) for file in files]

    def refuse(self, stranger):
        """Whether no member answers to this node's certificate."""
        tls = self.tls()
        stranger.show(tls)
        for port in self.ports:
            try:
                urllib.request.urlopen(f"https://127.0.0.1:{port}/health", timeout=2, context=tls).close()
            except OSError:
                continue
            return False
        return True

    def restart(self):
        """Restarts one member after the other. They serve meanwhile."""
        for member in self.members:
            member.running.terminate()
            member.running.wait()
            member.start()
            wait_for("a member has restarted", self.is_complete, 60)

    def switch_to(self, followers):
        """Switches as the manual says: kills an etcd that does not lead, and three seconds later the others."""
        first = (self.leader() + 1) % len(followers)
        self.members[first].running.kill()
        time.sleep(3)
        for member in self.members:
            member.running.kill()
        self.members = list(followers)
        for number, follower in enumerate(followers):
            if not wait_for(f"Kuorum has taken over n{number}", follower.takeover, 60)["warm"]:
                sys.exit(f"FAILED: the takeover of n{number} is cold")
        wait_for("the members have a leader", self.is_complete, 60)

    def stored(self, number):
        """The marks of all objects in the store of one member, by key."""
        found = {}
        for kind in KINDS:
            first, end = (base64.b64encode(f"/registry/{kind}{last}".encode()).decode() for last in "/0")
            for pair in self.ask(number, "kv/range", key=first, range_end=end, serializable=True).get("kvs", ()):
                if mark := re.search(MARK.encode() + rb"\x12.(w\d+-\d+)", base64.b64decode(pair["value"]), re.DOTALL):
                    found[base64.b64decode(pair["key"]).decode()] = mark[1].decode()
        return found

    def agree(self):
        """Whether all members have the same data at a revision that all have reached."""
        statuses = [self.ask(number, "maintenance/status") for number in range(len(self.members))]
        revision = min(int(status["header"]["revision"]) for status in statuses)
        answers = [self.ask(number, "maintenance/hashkv", revision=revision) for number in range(len(self.members))]
        return len({(answer["hash"], answer.get("compact_revision")) for answer in answers}) == 1


class Check:
    def __init__(self, programs, directory, etcd):
        self.is_etcd = bool(etcd)
        port = free_port()
        self.nodes = [Node(programs, directory, name, port) for name in ("n0", "n1", "n2")]
        self.old, self.new = (Node(programs, directory, name, port) for name in ("old", "new"))
        for node in (self.old, self.new):
            node.kubeadm("init", "phase", "certs", "etcd-ca")
        self.old.kubeadm("init", "phase", "certs", "etcd-healthcheck-client")
        for node in self.nodes:
            node.believe(self.old)
            node.kubeadm("init", "phase", "certs", "all")
            node.kubeadm("init", "phase", "etcd", "local", "--dry-run")
        self.members = Members(etcd or os.environ["KUORUM_BIN"], self.nodes)
        tls = self.start_control_plane(self.nodes[0])
        self.api = Api(port, tls)
        add_nodes(self.api)
        self.watchers = [Watcher(kind, Api(port, tls)) for kind in KINDS]
        self.writers = [Writer(number, Api(port, tls)) for number in range(WRITERS)]
        self.parts = {}

    def start_control_plane(self, node):
        """Returns what an administrator needs to speak to the API server."""
        node.kubeadm("init", "phase", "kubeconfig", "all", f"--kubeconfig-dir={node.directory}")
        node.kubeadm("init", "phase", "control-plane", "all", "--dry-run")
        for config in node.directory.glob("*.conf"):
            config.write_text(config.read_text().replace(ADDRESS, "127.0.0.1"))
        login = node.directory / "admin.pem"
        login_data = re.findall("client-.*-data: (.*)", (node.directory / "super-admin.conf").read_text())
        login.write_bytes(b"".join(map(base64.b64decode, login_data)))
        tls = ssl.create_default_context(cafile=node.pki / "ca.crt")
        tls.load_cert_chain(login)

        # The API server reads authorities only when it starts, so it gets both.
        authorities = node.directory / "authorities.pem"
        authorities.write_text("".join((old.pki / "etcd/ca.crt").read_text() for old in (self.old, self.new)))
        self.server = node.start(
            "kube-apiserver",
            bind_address="127.0.0.1",
            etcd_cafile=authorities,
            etcd_servers=",".join(f"https://127.0.0.1:{port}" for port in self.members.ports),
        )
        wait_for("the API server is ready", lambda: is_ready(node.port, tls), 120)
        for name in ("controller-manager", "scheduler"):
            configs = dict.fromkeys(
                ("kubeconfig", "authentication_kubeconfig", "authorization_kubeconfig"), node.directory / f"{name}.conf"
            )
            # No kubelet reports for the nodes.
            patience = {"node_monitor_grace_period": "1h"} if name == "controller-manager" else {}
            # Whoever loses an election ends, and no kubelet would start it again.
            node.start(f"kube-{name}", secure_port=free_port(), leader_elect="false", **configs, **patience)
        return tls

    @contextlib.contextmanager
    def part(self, name):
        """Measures the writes during a part of the run, and some seconds longer."""
        started = time.monotonic()
        yield
        time.sleep(CALM_SECONDS)
        ended = time.monotonic()
        writes = sorted(write for writer in self.writers for write in writer.confirmed if started < write[0] < ended)
        times = [started, *(at for at, _ in writes), ended]
        self.parts[name] = {
            "writes": len(writes),
            "longest pause": max(later - sooner for sooner, later in zip(times, times[1:])),
            "slowest write": max((took for _, took in writes), default=0),
        }

    def renew(self):
        for node in self.nodes:
            for certificate in ("etcd-server", "etcd-peer", "etcd-healthcheck-client", "apiserver-etcd-client"):
                node.kubeadm("certs", "renew", certificate)
        wait_for("the members show new certificates", self.members.show_their_files, 30)

    def believe(self, *authorities):
        for node in self.nodes:
            node.believe(*authorities)
        if self.is_etcd:
            # It reads them only when it starts.
            self.members.restart()

    def rotate_and_kill(self):
        with self.part("certificates are renewed"):
            self.renew()
        with self.part("their authority is replaced"):
            self.believe(self.new, self.old)
            self.renew()
            self.believe(self.new)
            wait_for("the members refuse the old authority", lambda: self.members.refuse(self.old), 30)
        with self.part("the leader is killed"):
            killed = self.members.members[self.members.leader()]
            killed.kill()
            wait_for("another member leads", self.members.has_leader, 30)
        with self.part("it starts again"):
            killed.start()
            wait_for("the killed member is back", self.members.is_complete, 60)

    def take_over(self):
        with self.part("Kuorum follows etcd"):
            followers = [Follower(node, etcd) for node, etcd in zip(self.nodes, self.members.members)]
            wait_for("the followers agree with etcd", lambda: all(map(Follower.agrees, followers)), 120)
        with self.part("Kuorum takes over"):
            self.members.switch_to(followers)

    def run(self, changes):
        self.log_start = len(pathlib.Path(self.server.log).read_text(errors="replace"))
        for worker in (*self.watchers, *self.writers):
            worker.start()
        with self.part("nothing changes"):
            pass
        changes()
        for writer in self.writers:
            writer.end()
        # The API server may have closed this connection, which nobody has used meanwhile.
        self.api.connection.close()
        wait_for("each deployment has its pods", lambda: pods_are_there(self.api), 60)
        self.compare()

    def compare(self):
        """Looks for each confirmed write: in the store, in what was watched, and at the API server."""
        wait_for("all members have the same data", self.members.agree, 30)
        allowed = {key: marks for writer in self.writers for key, marks in writer.allowed.items()}
        stored = self.members.stored(0)
        wrong = [key for key in allowed.keys() | stored if stored.get(key) not in allowed.get(key, {None})]
        listed = {}
        for kind, (path, _) in KINDS.items():
            for item in self.api.get(f"{path}/{kind}")["items"]:
                if mark := mark_of(item):
                    listed[key_of(kind, item)] = mark
                    if not includes(item, content(kind, item["metadata"]["name"], mark)):
                        wrong.append(key_of(kind, item))
        wrong += [key for key in listed.keys() | stored if listed.get(key) != stored.get(key)]
        wait_for("the watches have seen the same", lambda: self.watched() == stored, 30)
        faults = [fault for worker in (*self.writers, *self.watchers) for fault in worker.faults]
        if wrong or faults:
            sys.exit("\n".join(["FAILED:", *faults, *(f"{key} is not what was written" for key in sorted(set(wrong)))]))
        unclear = sum(len(marks) > 1 for marks in allowed.values())
        print(f"         {len(stored)} objects are as they were written, {unclear} of them had a write without an answer")

    def watched(self):
        return {key: mark for watcher in self.watchers for key, mark in watcher.found.items()}

    def errors(self):
        """How often the API server has logged each kind of error since it was ready."""
        lines = pathlib.Path(self.server.log).read_text(errors="replace")[self.log_start :].splitlines()
        return collections.Counter(
            kind_of(match[1], match[2])
            for line in lines
            if (match := re.match(r"[EF]\d{4} \S+ +\d+ (\S+?):\d+\] (.*)", line))
        )


def kind_of(file, error):
    """The kind of an error: what a member has answered, or the words without what differs from run to run."""
    # When the leader changes, etcd answers a write with other words than Kuorum, but with the same code. The API server
    # writes that code in two ways.
    answer = re.search(r"code = \w+|etcdserver: [a-z, ]+", error.replace("code:0xe", "code = Unavailable"))
    return f"{file}: {answer[0] if answer else re.sub('[0-9.]+', 'N', error)[:80]}"


def certificate_at(port, tls):
    with socket.create_connection(("127.0.0.1", port), 2) as plain:
        with tls.wrap_socket(plain, server_hostname="127.0.0.1") as secured:
            return secured.getpeercert(binary_form=True)


def is_ready(port, tls):
    with contextlib.suppress(OSError, http.client.HTTPException):
        return Api(port, tls).call("GET", "/readyz").status == 200


def report(parts, beside):
    """Prints how writes went in each part, with etcd's figures behind those of Kuorum."""
    print(f"{'':30}{'writes':>14}{'longest pause':>18}{'slowest write':>18}")
    for name, figures in parts.items():
        columns = (figures, beside["parts"][name]) if beside else (figures,)
        counts = " / ".join(str(column["writes"]) for column in columns)
        pause, slowest = (
            " / ".join(f"{column[figure]:.2f}" for column in columns) + " s" for figure in ("longest pause", "slowest write")
        )
        print(f"{name:30}{counts:>14}{pause:>18}{slowest:>18}")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", type=pathlib.Path)
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument("--etcd", type=pathlib.Path)
    modes.add_argument("--take-over", type=pathlib.Path)
    options = parser.parse_args()
    record = options.programs / "etcd.json"
    etcd = options.etcd or options.take_over
    beside = None if etcd or not record.exists() else json.loads(record.read_text())
    directory = pathlib.Path(tempfile.mkdtemp(prefix="kuorum-kubernetes-"))
    print(f"logs and data: {directory}")
    check = Check(options.programs, directory, etcd)
    check.run(check.take_over if options.take_over else check.rotate_and_kill)
    errors = check.errors()
    report(check.parts, beside)
    if options.etcd:
        record.write_text(json.dumps({"parts": check.parts, "errors": errors}, indent=1))
    elif options.take_over:
        for kind, count in errors.most_common():
            print(f"{count:5} errors of the API server: {kind}")
    elif beside and (others := errors.keys() - beside["errors"].keys()):
        sys.exit("\n".join(["FAILED: the API server logs errors that it does not log with etcd:", *sorted(others)]))
    for node in check.nodes:
        for process in node.processes:
            process.kill()
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
