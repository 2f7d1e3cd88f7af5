"""A client of etcd's gRPC API for one member. Only this module sees protobuf messages and gRPC errors.

A request raises `RequestFailed` if a fault can explain its error, and `Violation` for any other error.
"""

import contextlib
import re
import sys
import threading
import time
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, NamedTuple

from member_log import FULL_DISK_TEXT
from model import Change, Event, KeyRange, Version
from run import HANG_SECONDS, Run, Violation

try:
    import grpc
    import grpc_tools  # noqa: F401 (grpc needs it to compile the .proto files)
except ImportError as missing:
    sys.exit(f"{missing.name} is missing: run pip install -r {Path(__file__).with_name('requirements.txt')}")

# grpc looks for .proto files in the module path, and compiles them in memory.
sys.path.append(str(Path(__file__).resolve().parents[3] / "proto" / "proto"))
kv_messages, kv_services = grpc.protos_and_services("etcdserverpb/kv.proto")
watch_messages, watch_services = grpc.protos_and_services("etcdserverpb/watch.proto")
lease_messages, lease_services = grpc.protos_and_services("etcdserverpb/lease.proto")
cluster_messages, cluster_services = grpc.protos_and_services("etcdserverpb/cluster.proto")
maintenance_messages, maintenance_services = grpc.protos_and_services("etcdserverpb/maintenance.proto")

CHANNEL_OPTIONS = (
    # A restarted member should get requests at once.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 200),
    ("grpc.max_receive_message_length", -1),
    ("grpc.enable_http_proxy", 0),
)
# Far above the member's own timeout, so that the member gives up on a request before its client does.
REQUEST_SECONDS = 40
# No lease expires during a run, because the model could not predict the revision.
LEASE_TTL_SECONDS = 10_000_000

# The errors that a crash or an election causes.
TRANSIENT_CODES = ("UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED")
TRANSIENT_TEXT = re.compile(
    "too many requests|Stream removed|Socket closed|RST_STREAM|raft proposal dropped|context canceled|raft: stopped"
)
# A membership change is refused soon after a restart, and may repeat an attempt whose reply was lost.
MEMBERSHIP_TEXT = re.compile("unhealthy cluster|not enough started members|member not found|Peer URLs already exists")


class RequestFailed(Exception):
    """A fault has made a request fail. A write may still take effect."""


class Compacted(RequestFailed):
    """The requested revision is compacted."""


class NoSpace(RequestFailed):
    """A write was refused because of a full disk. It must not take effect."""


@dataclass(frozen=True)
class Query:
    keys: KeyRange
    # 0 stands for the latest revision, and for no limit.
    revision: int = 0
    limit: int = 0
    content: Literal["values", "keys", "count"] = "values"
    is_serializable: bool = False


class Page(NamedTuple):
    store_revision: int
    versions: list[Version]
    key_count: int
    has_more: bool


class Compare(NamedTuple):
    """Tests a field of a key for equality."""

    key: bytes
    field: Literal["value", "mod_revision", "version"]
    operand: bytes | int


class WriteReply(NamedTuple):
    revision: int
    # The versions before the write, if the request has asked for them.
    previous: Sequence[Version] = ()
    has_succeeded: bool = True


class Hash(NamedTuple):
    compacted_revision: int
    value: int


class Client:
    def __init__(self, run: Run, name: str, port: int) -> None:
        self.name = name
        self._run = run
        self._channel = grpc.insecure_channel(f"ipv4:127.0.0.1:{port}", CHANNEL_OPTIONS)
        self._kv = kv_services.KVStub(self._channel)
        self._watch = watch_services.WatchStub(self._channel)
        self._lease = lease_services.LeaseStub(self._channel)
        self._cluster = cluster_services.ClusterStub(self._channel)
        self._maintenance = maintenance_services.MaintenanceStub(self._channel)

    def close(self) -> None:
        self._channel.close()

    def revision(self, timeout_seconds: float = REQUEST_SECONDS) -> int:
        """Reads linearizably, so the member has applied every acknowledged write on return."""
        response = self._call(self._kv.Range, kv_messages.RangeRequest(key=b"absent"), timeout_seconds)
        return int(response.header.revision)

    def read(self, query: Query) -> Page:
        request = kv_messages.RangeRequest(
            key=query.keys.start,
            range_end=query.keys.end,
            revision=query.revision,
            limit=query.limit,
            keys_only=query.content == "keys",
            count_only=query.content == "count",
            serializable=query.is_serializable,
        )
        response = self._call(self._kv.Range, request)
        return Page(response.header.revision, versions_of(response.kvs), response.count, response.more)

    def watch(self, keys: KeyRange, first_revision: int, seconds: float) -> Iterator[list[Event]]:
        """Yields the events of each response, with prev_kv. It ends only with an error, at the latest after `seconds`."""
        create = watch_messages.WatchCreateRequest(
            key=keys.start, range_end=keys.end, start_revision=first_revision, prev_kv=True
        )
        has_ended = threading.Event()

        def requests() -> Iterator[Any]:
            yield watch_messages.WatchRequest(create_request=create)
            has_ended.wait()

        responses = self._watch.Watch(requests(), timeout=seconds)
        try:
            with self._classified_errors():
                for response in responses:
                    if response.compact_revision:
                        raise Compacted(f"the watch was cancelled at compacted revision {response.compact_revision}")
                    if response.canceled:
                        raise RequestFailed(f"the watch was cancelled: {response.cancel_reason}")
                    if response.events:
                        yield [event_of(event) for event in response.events]
            raise RequestFailed("the member has ended the watch")
        finally:
            has_ended.set()
            responses.cancel()

    def put(self, change: Change, *, wants_previous: bool) -> WriteReply:
        request = kv_messages.PutRequest(key=change.key, value=change.value, lease=change.lease, prev_kv=wants_previous)
        response = self._call(self._kv.Put, request)
        previous = [version_of(response.prev_kv)] if response.HasField("prev_kv") else []
        return WriteReply(response.header.revision, previous)

    def put_same_value(self, key: bytes) -> WriteReply:
        response = self._call(self._kv.Put, kv_messages.PutRequest(key=key, ignore_value=True))
        return WriteReply(response.header.revision)

    def delete(self, keys: KeyRange, *, wants_previous: bool) -> WriteReply:
        request = kv_messages.DeleteRangeRequest(key=keys.start, range_end=keys.end, prev_kv=wants_previous)
        response = self._call(self._kv.DeleteRange, request)
        return WriteReply(response.header.revision, versions_of(response.prev_kvs))

    def write(self, changes: Sequence[Change]) -> WriteReply:
        request = kv_messages.TxnRequest()
        add_operations(request.success, changes)
        return WriteReply(self._call(self._kv.Txn, request).header.revision)

    def write_if(self, compare: Compare, success: Sequence[Change], failure: Sequence[Change]) -> WriteReply:
        """Both branches first read the compared key. The reply has that version as the previous one."""
        target = {"value": "VALUE", "mod_revision": "MOD", "version": "VERSION"}[compare.field]
        request = kv_messages.TxnRequest()
        request.compare.add(key=compare.key, result="EQUAL", target=target, **{compare.field: compare.operand})
        for branch, changes in ((request.success, success), (request.failure, failure)):
            branch.add().request_range.key = compare.key
            add_operations(branch, changes)
        response = self._call(self._kv.Txn, request)
        previous = versions_of(response.responses[0].response_range.kvs)
        return WriteReply(response.header.revision, previous, response.succeeded)

    def grant_lease(self) -> int:
        return int(self._call(self._lease.LeaseGrant, lease_messages.LeaseGrantRequest(TTL=LEASE_TTL_SECONDS)).ID)

    def revoke_lease(self, lease: int) -> WriteReply:
        response = self._call(self._lease.LeaseRevoke, lease_messages.LeaseRevokeRequest(ID=lease))
        return WriteReply(response.header.revision)

    def compact(self, revision: int, *, is_physical: bool) -> None:
        request = kv_messages.CompactionRequest(revision=revision, physical=is_physical)
        self._call(self._kv.Compact, request, HANG_SECONDS)

    def defragment(self) -> None:
        self._call(self._maintenance.Defragment, maintenance_messages.DefragmentRequest(), HANG_SECONDS)

    def hash(self, revision: int) -> Hash:
        request = maintenance_messages.HashKVRequest(revision=revision)
        response = self._call(self._maintenance.HashKV, request, HANG_SECONDS)
        return Hash(response.compact_revision, response.hash)

    def snapshot(self) -> Iterator[bytes]:
        with self._classified_errors():
            for response in self._maintenance.Snapshot(maintenance_messages.SnapshotRequest(), timeout=HANG_SECONDS):
                yield response.blob

    def db_size_bytes(self) -> int:
        return int(self._call(self._maintenance.Status, maintenance_messages.StatusRequest()).dbSize)

    def alarms(self) -> list[str]:
        response = self._call(self._maintenance.Alarm, maintenance_messages.AlarmRequest(action="GET"))
        return [maintenance_messages.AlarmType.Name(alarm.alarm) for alarm in response.alarms]

    def member_ids(self) -> dict[str, int]:
        """The ID of each member, by its peer URL."""
        response = self._call(self._cluster.MemberList, cluster_messages.MemberListRequest(linearizable=True))
        return {member.peerURLs[0]: member.ID for member in response.members}

    def add_member(self, peer_url: str) -> None:
        self._call(self._cluster.MemberAdd, cluster_messages.MemberAddRequest(peerURLs=[peer_url]))

    def remove_member(self, member_id: int) -> None:
        self._call(self._cluster.MemberRemove, cluster_messages.MemberRemoveRequest(ID=member_id))

    def _call(self, method: Any, request: Any, seconds: float = REQUEST_SECONDS) -> Any:
        with self._classified_errors():
            return method(request, timeout=seconds)

    @contextlib.contextmanager
    def _classified_errors(self) -> Iterator[None]:
        sent_at = time.monotonic()
        try:
            yield
        except grpc.RpcError as error:
            raise self._classify(error.code().name, error.details() or "", sent_at) from None

    def _classify(self, code: str, text: str, sent_at: float) -> Exception:
        message = f"a request to {self.name} failed with {code}: {text}"
        if "corrupt" in text:
            return Violation(message)
        if FULL_DISK_TEXT.search(text):
            if sent_at > self._run.full_disk_until:
                return Violation(f"{message}, although no disk is full")
            return NoSpace(message) if code == "RESOURCE_EXHAUSTED" else RequestFailed(message)
        if "has been compacted" in text:
            return Compacted(message)
        if code in TRANSIENT_CODES or TRANSIENT_TEXT.search(text) or MEMBERSHIP_TEXT.search(text):
            return RequestFailed(message)
        return Violation(message)


def add_operations(branch: Any, changes: Sequence[Change]) -> None:
    for change in changes:
        if change.value is None:
            branch.add().request_delete_range.key = change.key
            continue
        put = branch.add().request_put
        put.key = change.key
        put.value = change.value
        put.lease = change.lease


def version_of(pair: Any) -> Version:
    value = pair.value
    return Version(
        pair.key, pair.create_revision, pair.mod_revision, pair.version, pair.lease, len(value), zlib.crc32(value)
    )


def versions_of(pairs: Any) -> list[Version]:
    return [version_of(pair) for pair in pairs]


def event_of(event: Any) -> Event:
    current = version_of(event.kv) if event.type == event.PUT else None
    previous = version_of(event.prev_kv) if event.HasField("prev_kv") else None
    return Event(event.kv.mod_revision, event.kv.key, current, previous)
