"""Members of Kuorum on loopback, for the checks with other programs."""

import atexit
import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from pathlib import Path


GIVEN = set()
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", Path(__file__).resolve().parents[2] / "target")).resolve()
# Members share compiled plugins with all tests, and run background work at normal priority. Older releases ignore both variables.
TEST_VARIABLES = (f"KUORUM_TEST_CODE_CACHE={TARGET}/test-code", "KUORUM_TEST_NORMAL_PRIORITY=1")
# No process of a test asks instance metadata, or reads ~/.aws. Add these wherever the environment is cleared.
NO_CLOUD_IDENTITY = {"AWS_EC2_METADATA_DISABLED": "true", "AWS_CONFIG_FILE": os.devnull, "AWS_SHARED_CREDENTIALS_FILE": os.devnull}
os.environ.update(NO_CLOUD_IDENTITY)


def free_port():
    """A port that nobody listens on. The system may name one twice before anybody does."""
    while True:
        with socket.socket() as listener:
            listener.bind(("127.0.0.1", 0))
            port = listener.getsockname()[1]
        if port not in GIVEN:
            GIVEN.add(port)
            return port


def wait_for(what, found, seconds):
    """Returns the first answer of `found` that is not empty. Ends the check if there is none in time."""
    started = time.monotonic()
    while not (answer := found()):
        if time.monotonic() - started > seconds:
            sys.exit(f"FAILED: {what}: not within {seconds} s")
        time.sleep(0.2)
    print(f"{time.monotonic() - started:5.1f} s  {what}", flush=True)
    return answer


class Process:
    """A program with all that it starts. It writes its log to a file, and ends with the check at the latest."""

    def __init__(self, command, log, **options):
        self.command, self.log, self.options = command, log, options
        self.start()
        atexit.register(self.kill)

    def start(self):
        with open(self.log, "ab") as log:
            self.running = subprocess.Popen(
                self.command, stdout=log, stderr=log, start_new_session=True, **self.options
            )

    def kill(self):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.running.pid, signal.SIGKILL)
        self.running.wait()


class Cluster:
    scheme = "http"

    def __init__(self, directory, count, first_port=None, flags=(), variables=TEST_VARIABLES):
        binary = os.environ.get("KUORUM_BIN") or sys.exit("KUORUM_BIN has to name the program kuorum")
        self.ports = [first_port or free_port(), *(free_port() for _ in range(count - 1))]
        peers = [f"http://127.0.0.1:{free_port()}" for _ in self.ports]
        everybody = ",".join(f"n{number}={peer}" for number, peer in enumerate(peers))
        self.members = [
            Process(
                [
                    "env",
                    *variables,
                    binary,
                    f"--name=n{number}",
                    f"--data-dir={directory}/n{number}",
                    f"--listen-client-urls={self.scheme}://127.0.0.1:{port}",
                    f"--advertise-client-urls={self.scheme}://127.0.0.1:{port}",
                    f"--listen-peer-urls={peer}",
                    f"--initial-advertise-peer-urls={peer}",
                    f"--initial-cluster={everybody}",
                    *flags,
                ],
                f"{directory}/n{number}.log",
            )
            for number, (port, peer) in enumerate(zip(self.ports, peers))
        ]
        wait_for("Kuorum has a leader", self.is_complete, 120)

    def tls(self):
        """What secures the connections to the members, if anything does."""

    def ask(self, number, method, **question):
        """The answer of one member. It speaks the API in JSON."""
        address = f"{self.scheme}://127.0.0.1:{self.ports[number]}/v3/{method}"
        request = urllib.request.Request(address, json.dumps(question).encode())
        with urllib.request.urlopen(request, timeout=10, context=self.tls()) as response:
            return json.load(response)

    def leads(self):
        """For each member that answers with a leader, whether it is this leader itself."""
        for number in range(len(self.ports)):
            try:
                status = self.ask(number, "maintenance/status")
            except OSError:
                continue
            if "leader" in status:
                yield number, status["leader"] == status["header"]["member_id"]

    def leader(self):
        return next(number for number, leads in self.leads() if leads)

    def has_leader(self):
        return any(leads for _, leads in self.leads())

    def is_complete(self):
        return self.has_leader() and len(list(self.leads())) == len(self.members)

    def stop(self):
        for member in self.members:
            member.kill()
