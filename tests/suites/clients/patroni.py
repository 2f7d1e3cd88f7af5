#!/usr/bin/env python3
"""Patroni keeps PostgreSQL available while Kuorum holds its state.

Two servers of PostgreSQL under Patroni and three members of Kuorum run on loopback. The check kills the primary,
then the leader of Kuorum, then both together. Each time a primary has to be there again, with every row that was
written.

Needed are `patroni` with psycopg (PyPI: "patroni[psycopg3,etcd3]") and the programs of PostgreSQL, either on PATH or where
PATRONI_BIN and PG_BIN say. PostgreSQL refuses to run as root, so root runs it as the user PG_USER (postgres).
"""

import atexit
import contextlib
import json
import os
import pathlib
import pwd
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request

from kuorum import Cluster, Process, free_port, wait_for

# The least that Patroni takes for the primary's lease in Kuorum.
LEASE_SECONDS = 20
# A failover takes as long as the lease of the killed primary, and some seconds more.
FAILOVER_SECONDS = 90


def program(name, variable, hint):
    return shutil.which(name, path=os.environ.get(variable)) or sys.exit(
        f"{name} is missing: put it on PATH, or set {variable} to its directory. {hint}"
    )


PATRONI = program("patroni", "PATRONI_BIN", 'PyPI has it: pip install "patroni[psycopg3,etcd3]"')
PSQL = program("psql", "PG_BIN", "conda-forge and Debian have it in the package postgresql.")


class Node:
    """A server of PostgreSQL and the Patroni that runs it."""

    def __init__(self, name, directory, etcd_hosts, options):
        self.rest, self.port = free_port(), free_port()
        login = {"username": "postgres", "password": "postgres"}
        config = {
            "scope": "check",
            "name": name,
            "restapi": {"listen": f"127.0.0.1:{self.rest}", "connect_address": f"127.0.0.1:{self.rest}"},
            "etcd3": {"hosts": etcd_hosts},
            "bootstrap": {
                "dcs": {
                    "ttl": LEASE_SECONDS,
                    "loop_wait": 2,
                    "retry_timeout": 5,
                    # Otherwise PostgreSQL itself may lose the last rows in a failover.
                    "synchronous_mode": True,
                    "postgresql": {"use_pg_rewind": True},
                },
                "initdb": ["data-checksums", {"encoding": "UTF8"}],
            },
            "postgresql": {
                "listen": f"127.0.0.1:{self.port}",
                "connect_address": f"127.0.0.1:{self.port}",
                "data_dir": f"{directory}/{name}",
                "bin_dir": str(pathlib.Path(PSQL).parent),
                "pgpass": f"{directory}/{name}.pgpass",
                "parameters": {"unix_socket_directories": str(directory)},
                "authentication": {"superuser": login, "replication": login},
                "pg_hba": ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
            },
        }
        path = directory / f"{name}.yml"
        path.write_text(json.dumps(config))
        self.process = Process([PATRONI, str(path)], f"{directory}/{name}.log", cwd=directory, **options)
        self.postmaster = directory / name / "postmaster.pid"
        atexit.register(self.kill)

    def kill(self):
        self.process.kill()
        # PostgreSQL runs in a session of its own.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            os.kill(int(self.postmaster.read_text().split()[0]), signal.SIGKILL)

    def members(self):
        """Patroni's view of all servers: role and state by name."""
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.rest}/cluster", timeout=2) as response:
                return {member["name"]: (member["role"], member["state"]) for member in json.load(response)["members"]}
        except OSError:
            return {}

    def leads(self):
        """Whether Patroni calls it the primary, and PostgreSQL is done with being promoted."""
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.rest}/primary", timeout=2):
                return self.sql("select pg_is_in_recovery()") == "f"
        except OSError:
            return False

    def sql(self, statement):
        """What the statement returns, or None if it fails."""
        address = f"host=127.0.0.1 port={self.port} user=postgres dbname=postgres connect_timeout=2"
        command = [PSQL, "-X", "-A", "-t", "-q", "-d", address, "-c", statement]
        done = subprocess.run(command, capture_output=True, text=True, timeout=30)
        return done.stdout.strip() if done.returncode == 0 else None


class Check:
    def __init__(self, directory):
        options = {}
        if os.getuid() == 0:
            user = pwd.getpwnam(os.environ.get("PG_USER", "postgres"))
            os.chown(directory, user.pw_uid, user.pw_gid)
            options = {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
        self.rows = 0
        self.kuorum = Cluster(directory, 3)
        hosts = [f"127.0.0.1:{port}" for port in self.kuorum.ports]
        self.nodes = [Node(name, directory, hosts, options) for name in ("pg0", "pg1")]

    def primary(self):
        return next((node for node in self.nodes if node.leads()), None)

    def both_run(self):
        node = self.primary()
        return node and sorted(node.members().values()) == [("leader", "running"), ("sync_standby", "streaming")]

    def write(self, node):
        """Adds a row, and sees that all earlier ones are there."""
        if node.sql(f"insert into rows values ({self.rows})") is None:
            sys.exit(f"FAILED: the primary refuses row {self.rows}")
        self.rows += 1
        found = node.sql("select count(*) from rows")
        if found != str(self.rows):
            sys.exit(f"FAILED: the primary has {found} of {self.rows} rows")

    def run(self):
        wait_for("PostgreSQL has a primary and a replica", self.both_run, FAILOVER_SECONDS)
        first = self.primary()
        first.sql("create table rows (number int primary key)")
        self.write(first)

        first.kill()
        second = wait_for("the primary was killed: the replica takes over", self.primary, FAILOVER_SECONDS)
        self.write(second)
        first.process.start()
        wait_for("the killed server comes back as a replica", self.both_run, FAILOVER_SECONDS)

        lost = self.kuorum.members[self.kuorum.leader()]
        lost.kill()
        wait_for("the leader of Kuorum was killed: another leads", self.kuorum.has_leader, 30)
        # Longer than the primary may stay one without renewing its lease.
        until = time.monotonic() + LEASE_SECONDS + 5
        while time.monotonic() < until:
            if not second.leads():
                sys.exit("FAILED: the primary stepped down, though two of three members of Kuorum were there")
            self.write(second)
            time.sleep(0.2)
        print(f"         the primary stays, and takes {self.rows} rows")

        lost.start()
        wait_for("the killed member of Kuorum is back", self.kuorum.is_complete, 30)
        self.kuorum.members[self.kuorum.leader()].kill()
        second.kill()
        third = wait_for("both leaders were killed at once: the replica takes over", self.primary, FAILOVER_SECONDS)
        self.write(third)


def main():
    directory = pathlib.Path(tempfile.mkdtemp(prefix="kuorum-patroni-"))
    print(f"logs and data: {directory}")
    check = Check(directory)
    check.run()
    for node in check.nodes:
        node.kill()
    check.kuorum.stop()
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
