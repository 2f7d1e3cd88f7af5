"""Clients that write and watch objects of Kubernetes, and know at the end what has to be there."""

import http.client
import json
import random
import threading
import time
import urllib.parse

CORE, APPS, COORDINATION = "/api/v1", "/apis/apps/v1", "/apis/coordination.k8s.io/v1"
# For each kind of object, where the API serves it and how many one writer has.
KINDS = {"configmaps": (CORE, 60), "leases": (COORDINATION, 20), "deployments": (APPS, 2)}
# The annotation that tells a write from all others.
MARK = "kuorum-check"
# Between two writes of one writer. The control plane shares the machine.
PAUSE_SECONDS = 0.02
NODES = 2


def content(kind, name, mark):
    """The object that a write asks for. It follows from the mark alone."""
    number = int(mark.rpartition("-")[2])
    special = {
        "configmaps": {"data": {"text": f"{mark} " * (1 + number % 100)}},
        "leases": {"spec": {"holderIdentity": mark, "leaseDurationSeconds": 1 + number % 40}},
        "deployments": {
            "spec": {
                "replicas": 1 + number % 3,
                "selector": {"matchLabels": {"app": name}},
                "template": {
                    "metadata": {"labels": {"app": name}},
                    # Without a grace period no kubelet has to confirm that a pod has ended.
                    "spec": {"terminationGracePeriodSeconds": 0, "containers": [{"name": "one", "image": "none"}]},
                },
            }
        },
    }
    return {"metadata": {"name": name, "annotations": {MARK: mark}}} | special[kind]


def includes(found, wanted):
    """Whether all that is wanted is found. The API server adds fields of its own."""
    if isinstance(wanted, dict):
        return isinstance(found, dict) and all(includes(found.get(key), wanted[key]) for key in wanted)
    if isinstance(wanted, list):
        return isinstance(found, list) and len(found) == len(wanted) and all(map(includes, found, wanted, strict=True))
    return found == wanted


def mark_of(item):
    return item["metadata"].get("annotations", {}).get(MARK)


def key_of(kind, item):
    """The key under which the API server stores an object."""
    return f"/registry/{kind}/{item['metadata']['namespace']}/{item['metadata']['name']}"


class Api:
    """A connection to the API server."""

    def __init__(self, port, tls):
        self.connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=60, context=tls)

    def call(self, method, path, body=None):
        """The response, whose body is still to be read. OSError and HTTPException mean that there is none."""
        patch = {"Content-Type": "application/merge-patch+json"} if method == "PATCH" else {}
        try:
            self.connection.request(method, path, body and json.dumps(body), patch)
            return self.connection.getresponse()
        except (OSError, http.client.HTTPException):
            self.connection.close()
            raise

    def get(self, path):
        with self.call("GET", path) as response:
            answer = json.load(response)
        if response.status != 200:
            raise OSError(f"{path}: {answer}")
        return answer


class Worker(threading.Thread):
    """A client in a thread of its own. What it finds wrong is in `faults`."""

    def __init__(self, api):
        super().__init__(daemon=True)
        self.api, self.faults, self.ended = api, [], threading.Event()

    def end(self):
        self.ended.set()
        self.join()


class Writer(Worker):
    """Writes objects in a namespace of its own."""

    def __init__(self, number, api):
        super().__init__(api)
        self.name, self.random, self.marks = f"w{number}", random.Random(number), 0
        # By key, the marks that the store may have. None stands for no object.
        self.allowed = {}
        # When each confirmed write ended, and how long it took.
        self.confirmed = []

    def run(self):
        self.api.call("POST", f"{CORE}/namespaces", {"metadata": {"name": self.name}}).read()
        while not self.ended.wait(PAUSE_SECONDS) and not self.faults:
            kind = self.random.choices(list(KINDS), [count for _, count in KINDS.values()])[0]
            self.write(kind, f"{kind[0]}{self.random.randrange(KINDS[kind][1])}")

    def write(self, kind, name):
        key = f"/registry/{kind}/{self.name}/{name}"
        before = self.allowed.get(key, {None})
        if len(before) > 1:
            # A write without an answer can still happen, so this object is left alone.
            return
        self.marks += 1
        after = f"{self.name}-{self.marks}"
        path = f"{KINDS[kind][0]}/namespaces/{self.name}/{kind}"
        if before == {None}:
            request = "POST", path, content(kind, name, after)
        elif self.random.random() < 0.1:
            request, after = ("DELETE", f"{path}/{name}"), None
        else:
            request = "PATCH", f"{path}/{name}", content(kind, name, after)
        started = time.monotonic()
        try:
            response = self.api.call(*request)
            answer = response.read()
        except (OSError, http.client.HTTPException):
            self.allowed[key] = before | {after}
            return
        if response.status < 300:
            self.allowed[key] = {after}
            self.confirmed.append((time.monotonic(), time.monotonic() - started))
        elif response.status >= 500 or response.status == 409:
            self.allowed[key] = before | {after}
        else:
            self.faults.append(f"{request[0]} {path}/{name}: {answer.decode()}")


class Watcher(Worker):
    """Knows all objects of a kind by watching them."""

    def __init__(self, kind, api):
        super().__init__(api)
        self.kind, self.path = kind, f"{KINDS[kind][0]}/{kind}"
        self.found, self.revision, self.lists = {}, 0, 0

    def run(self):
        while not self.ended.is_set():
            try:
                if not self.revision:
                    self.list()
                self.watch()
            except (OSError, http.client.HTTPException):
                self.ended.wait(0.2)

    def list(self):
        answer = self.api.get(self.path)
        self.found = {key_of(self.kind, item): mark for item in answer["items"] if (mark := mark_of(item))}
        self.revision = int(answer["metadata"]["resourceVersion"])
        self.lists += 1

    def watch(self):
        question = {"watch": 1, "allowWatchBookmarks": "true", "resourceVersion": self.revision, "timeoutSeconds": 5}
        with self.api.call("GET", f"{self.path}?{urllib.parse.urlencode(question)}") as response:
            for line in response:
                event = json.loads(line)
                if event.get("type") not in ("ADDED", "MODIFIED", "DELETED", "BOOKMARK"):
                    # The API server has forgotten this revision.
                    self.revision = 0
                    return
                self.take(event["type"], event["object"])

    def take(self, change, item):
        revision = int(item["metadata"]["resourceVersion"])
        if revision < self.revision or (revision == self.revision and change != "BOOKMARK"):
            self.faults.append(f"{self.kind}: revision {revision} is watched after {self.revision}")
        self.revision = revision
        if change == "DELETED":
            self.found.pop(key_of(self.kind, item), None)
        elif change != "BOOKMARK" and mark_of(item):
            self.found[key_of(self.kind, item)] = mark_of(item)


def add_nodes(api):
    """Nodes without a kubelet, so that the scheduler has somewhere to put pods."""
    for number in range(NODES):
        status = {
            "capacity": {"cpu": "64", "memory": "64Gi", "pods": "500"},
            "conditions": [{"type": "Ready", "status": "True"}],
        }
        api.call("POST", f"{CORE}/nodes", {"metadata": {"name": f"node-{number}"}, "status": status}).read()


def pods_are_there(api):
    """Whether each deployment has all its pods, and each pod a node."""
    deployments = api.get(f"{APPS}/deployments")["items"]
    wanted = {(item["metadata"]["namespace"], item["metadata"]["name"]): item["spec"]["replicas"] for item in deployments}
    for pod in api.get(f"{CORE}/pods")["items"]:
        if "deletionTimestamp" in pod["metadata"]:
            # Its deletion was interrupted, and now waits for a kubelet.
            continue
        place = pod["metadata"]["namespace"], pod["metadata"]["labels"]["app"]
        if place not in wanted or "nodeName" not in pod["spec"]:
            return False
        wanted[place] -= 1
    return bool(wanted) and not any(wanted.values())
