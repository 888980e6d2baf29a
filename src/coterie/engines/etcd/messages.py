"""The messages of etcd's API, with the fields that the engine uses. Source: `rpc.proto` and `kv.proto`."""

from google.protobuf.message import Message

from .proto import message, number

RANGE = "/etcdserverpb.KV/Range"
"""The method that reads keys."""
TXN = "/etcdserverpb.KV/Txn"
"""The method that runs a transaction."""
DELETE = 1
"""The `type` of an `Event` that deletes a key."""

_EQUAL = 0
_LESS = 2
_VERSION = 0
_CREATE = 1
_MOD = 2


@message
class ResponseHeader(Message):
    """The state of the member that responded."""

    revision: int = number(3)
    raft_term: int = number(4)


@message
class Response(Message):
    """The part that all responses have in common."""

    header: ResponseHeader = number(1)


@message
class KeyValue(Message):
    """An entry as etcd has it. `value` is empty if only keys were requested."""

    key: bytes = number(1)
    mod_revision: int = number(3)
    value: bytes = number(5)
    lease: int = number(6)


@message
class RangeRequest(Message):
    """Reads the keys in `[key, range_end)`, or `key` alone. A `serializable` read bypasses the leader."""

    key: bytes = number(1)
    range_end: bytes = number(2)
    limit: int = number(3)
    revision: int = number(4)
    serializable: bool = number(7)
    keys_only: bool = number(8)


@message
class RangeResponse(Message):
    """The entries that were read. `more` is true if the limit cut them short."""

    header: ResponseHeader = number(1)
    kvs: list[KeyValue] = number(2)
    more: bool = number(3)


@message
class PutRequest(Message):
    key: bytes = number(1)
    value: bytes = number(2)
    lease: int = number(3)


@message
class DeleteRangeRequest(Message):
    key: bytes = number(1)


@message
class RequestOp(Message):
    """A step of a transaction. Exactly one field is set."""

    request_range: RangeRequest = number(1)
    request_put: PutRequest = number(2)
    request_delete_range: DeleteRangeRequest = number(3)


@message
class ResponseOp(Message):
    response_range: RangeResponse = number(1)


@message
class Compare(Message):
    """A condition of a transaction. `target` says which of the three numbers is set."""

    result: int = number(1)
    target: int = number(2)
    key: bytes = number(3)
    version: int = number(4)
    create_revision: int = number(5)
    mod_revision: int = number(6)
    range_end: bytes = number(64)


@message
class TxnRequest(Message):
    """Runs `success` if all conditions hold, and `failure` otherwise."""

    compare: list[Compare] = number(1)
    success: list[RequestOp] = number(2)
    failure: list[RequestOp] = number(3)


@message
class TxnResponse(Message):
    header: ResponseHeader = number(1)
    succeeded: bool = number(2)
    responses: list[ResponseOp] = number(3)


@message
class CompactionRequest(Message):
    """Deletes the history before `revision`. With `physical`, etcd responds only once it is gone."""

    revision: int = number(1)
    physical: bool = number(2)


@message
class WatchCreateRequest(Message):
    key: bytes = number(1)
    range_end: bytes = number(2)
    start_revision: int = number(3)


@message
class WatchRequest(Message):
    create_request: WatchCreateRequest = number(1)


@message
class Event(Message):
    type: int = number(1)
    kv: KeyValue = number(2)


@message
class WatchResponse(Message):
    """A message on a watch stream: events, or why the watch has ended."""

    canceled: bool = number(4)
    compact_revision: int = number(5)
    cancel_reason: str = number(6)
    events: list[Event] = number(11)


@message
class LeaseGrantRequest(Message):
    ttl: int = number(1)


@message
class LeaseRequest(Message):
    """Renews or revokes a lease."""

    id: int = number(1)


@message
class LeaseResponse(Message):
    """A lease that was granted or renewed. `ttl` is in seconds, and not positive if the lease has expired."""

    id: int = number(2)
    ttl: int = number(3)


@message
class AuthenticateRequest(Message):
    name: str = number(1)
    password: str = number(2)


@message
class AuthenticateResponse(Message):
    token: str = number(2)


@message
class StatusResponse(Message):
    version: str = number(2)
    db_size_in_use: int = number(9)
    db_size_quota: int = number(12)


@message
class Member(Message):
    is_learner: bool = number(5)


@message
class MemberListResponse(Message):
    members: list[Member] = number(2)


def range_op(key: bytes, *, keys_only: bool = False) -> RequestOp:
    """Return a step of a transaction that reads one key."""
    return RequestOp(request_range=RangeRequest(key=key, keys_only=keys_only))


def put_op(key: bytes, value: bytes, lease: int = 0) -> RequestOp:
    """Return a step of a transaction that writes."""
    return RequestOp(request_put=PutRequest(key=key, value=value, lease=lease))


def delete_op(key: bytes) -> RequestOp:
    """Return a step of a transaction that deletes one key."""
    return RequestOp(request_delete_range=DeleteRangeRequest(key=key))


def compare_mod(key: bytes, revision: int) -> Compare:
    """Return the condition that `key` was last modified at `revision`. 0 means that the key is absent."""
    return Compare(result=_EQUAL, target=_MOD, key=key, mod_revision=revision)


def compare_absent(key: bytes) -> Compare:
    """Return the condition that `key` does not exist."""
    return Compare(result=_EQUAL, target=_VERSION, key=key, version=0)


def compare_older(start: bytes, end: bytes, revision: int) -> Compare:
    """Return the condition that no key in `[start, end)` was created after `revision`."""
    return Compare(result=_LESS, target=_CREATE, key=start, range_end=end, create_revision=revision + 1)
