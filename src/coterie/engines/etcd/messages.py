"""Encodes etcd's requests and decodes its responses. Field numbers are from `rpc.proto` and `kv.proto`."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from .proto import bytes_field, fields, long_tag_field, number, signed

__all__ = [
    "RANGE",
    "KeyValue",
    "TxnResponse",
    "WatchResponse",
    "compact_request",
    "compare_absent",
    "compare_mod",
    "compare_older",
    "credentials",
    "delete_op",
    "first_number",
    "first_text",
    "lease_request",
    "members_of",
    "put_op",
    "range_op",
    "range_request",
    "read_range",
    "read_txn",
    "read_watch",
    "term_of",
    "ttl_of",
    "txn_request",
    "watch_request",
]

RANGE = "/etcdserverpb.KV/Range"
"""The method that reads keys."""

_EQUAL = 0
_LESS = 2
_VERSION = 0
_CREATE = 1
_MOD = 2


@dataclass(slots=True)
class KeyValue:
    """An entry as etcd has it; `value` is empty where only keys were asked for."""

    key: bytes = b""
    value: bytes = b""
    mod_revision: int = 0
    lease: int = 0


@dataclass(slots=True)
class RangeResponse:
    """The entries that a range request has read. `more` is true if the limit cut them short."""

    revision: int = 0
    kvs: list[KeyValue] = field(default_factory=list)
    more: bool = False


@dataclass(slots=True)
class TxnResponse:
    """The result of a transaction. `ranges` holds the results of its range requests, in order."""

    revision: int = 0
    succeeded: bool = False
    ranges: list[RangeResponse] = field(default_factory=list)


@dataclass(slots=True)
class WatchResponse:
    """A message on a watch stream: `events` as pairs `(is_deleted, entry)`, or why the watch has ended."""

    canceled: bool = False
    compact_revision: int = 0
    reason: str = ""
    events: list[tuple[bool, KeyValue]] = field(default_factory=list)


# Requests


def range_request(
    key: bytes,
    end: bytes = b"",
    *,
    limit: int = 0,
    revision: int = 0,
    keys_only: bool = False,
    stale: bool = False,
) -> bytes:
    """Encode a read of the keys in `[key, end)`, or of `key` alone. A `stale` read bypasses the leader."""
    out = bytes_field(1, key)
    if end:
        out += bytes_field(2, end)
    if limit:
        out += number(3, limit)
    if revision:
        out += number(4, revision)
    if stale:
        out += number(7, 1)
    if keys_only:
        out += number(8, 1)
    return out


def txn_request(compares: Iterable[bytes], success: Iterable[bytes], failure: Iterable[bytes] = ()) -> bytes:
    """Encode a transaction that runs `success` if all `compares` hold, and `failure` otherwise."""
    return b"".join(
        (
            *(bytes_field(1, compare) for compare in compares),
            *(bytes_field(2, op) for op in success),
            *(bytes_field(3, op) for op in failure),
        )
    )


def range_op(request: bytes) -> bytes:
    """Return a step of a transaction that reads."""
    return bytes_field(1, request)


def put_op(key: bytes, value: bytes, lease: int = 0) -> bytes:
    """Return a step of a transaction that writes."""
    put = bytes_field(1, key) + bytes_field(2, value)
    if lease:
        put += number(3, lease)
    return bytes_field(2, put)


def delete_op(key: bytes) -> bytes:
    """Return a step of a transaction that deletes one key."""
    return bytes_field(3, bytes_field(1, key))


def compare_mod(key: bytes, revision: int) -> bytes:
    """Encode the condition that `key` was last modified at `revision`. 0 means that the key is absent."""
    return number(1, _EQUAL) + number(2, _MOD) + bytes_field(3, key) + number(6, revision)


def compare_absent(key: bytes) -> bytes:
    """Encode the condition that `key` does not exist."""
    return number(1, _EQUAL) + number(2, _VERSION) + bytes_field(3, key) + number(4, 0)


def compare_older(start: bytes, end: bytes, revision: int) -> bytes:
    """Encode the condition that no key in `[start, end)` was created after `revision`."""
    return (
        number(1, _LESS)
        + number(2, _CREATE)
        + bytes_field(3, start)
        + number(5, revision + 1)
        + long_tag_field(64, end)
    )


def lease_request(lease: int = 0, *, ttl_s: int = 0) -> bytes:
    """Encode a request to grant a lease for `ttl_s`, or else to revoke or renew `lease`."""
    return number(1, ttl_s) if ttl_s else number(1, lease)


def compact_request(revision: int) -> bytes:
    """Encode a request to delete the history before `revision`. etcd responds once it is physically gone."""
    return number(1, revision) + number(2, 1)


def watch_request(key: bytes, end: bytes, start: int) -> bytes:
    """Encode a request to watch the keys in `[key, end)`, beginning at the revision `start`."""
    return bytes_field(1, bytes_field(1, key) + bytes_field(2, end) + number(3, start))


def credentials(user: str, password: str) -> bytes:
    """Encode a login request, to which etcd responds with an auth token."""
    return bytes_field(1, user.encode()) + bytes_field(2, password.encode())


# Responses


def _revision(header: bytes) -> int:
    return first_number(header, 3)


def term_of(response: bytes) -> int:
    """Return the Raft term in the header of a response; 0 for an empty response."""
    for field_number, _, header in fields(response):
        if field_number == 1:
            return first_number(header, 4)
    return 0


def first_number(data: bytes, wanted: int) -> int:
    """Return the integer in the field number `wanted` of a protobuf message, or 0 if it is absent."""
    for field_number, value, _ in fields(data):
        if field_number == wanted:
            return signed(value)
    return 0


def first_text(data: bytes, wanted: int) -> str:
    """Return the string in the field number `wanted` of a protobuf message, or "" if it is absent."""
    for field_number, _, value in fields(data):
        if field_number == wanted:
            return value.decode()
    return ""


def _key_value(data: bytes) -> KeyValue:
    found = KeyValue()
    for field_number, value, payload in fields(data):
        if field_number == 1:
            found.key = payload
        elif field_number == 3:
            found.mod_revision = value
        elif field_number == 5:
            found.value = payload
        elif field_number == 6:
            found.lease = signed(value)
    return found


def read_range(data: bytes) -> RangeResponse:
    """Decode the protobuf message RangeResponse."""
    found = RangeResponse()
    for field_number, value, payload in fields(data):
        if field_number == 2:
            found.kvs.append(_key_value(payload))
        elif field_number == 1:
            found.revision = _revision(payload)
        elif field_number == 3:
            found.more = bool(value)
    return found


def read_txn(data: bytes) -> TxnResponse:
    """Decode the protobuf message TxnResponse."""
    found = TxnResponse()
    for field_number, value, payload in fields(data):
        if field_number == 1:
            found.revision = _revision(payload)
        elif field_number == 2:
            found.succeeded = bool(value)
        elif field_number == 3:
            found.ranges += [read_range(inner) for kind, _, inner in fields(payload) if kind == 1]
    return found


def _event(data: bytes) -> tuple[bool, KeyValue]:
    deleted = False
    kv = KeyValue()
    for field_number, value, payload in fields(data):
        if field_number == 1:
            deleted = value == 1
        elif field_number == 2:
            kv = _key_value(payload)
    return deleted, kv


def read_watch(data: bytes) -> WatchResponse:
    """Decode the protobuf message WatchResponse."""
    found = WatchResponse()
    for field_number, value, payload in fields(data):
        if field_number == 11:
            found.events.append(_event(payload))
        elif field_number == 4:
            found.canceled = bool(value)
        elif field_number == 5:
            found.compact_revision = value
        elif field_number == 6:
            found.reason = payload.decode()
    return found


def ttl_of(data: bytes) -> int:
    """Return the time to live in a lease response, in seconds, or 0 if the lease has expired."""
    return max(first_number(data, 3), 0)


def members_of(data: bytes) -> int:
    """Return how many voting members a MemberListResponse names."""
    members = [payload for field_number, _, payload in fields(data) if field_number == 2]
    voters = [member for member in members if not first_number(member, 5)]  # Field 5 is `isLearner`.
    return len(voters)
