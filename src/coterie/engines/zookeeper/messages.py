"""The few messages of ZooKeeper's protocol that the engine needs.

Source: `zookeeper.jute` of ZooKeeper 3.9. Numbers are big-endian, and a text follows its length.
"""

from collections.abc import Iterable, Iterator
from enum import IntEnum
from struct import Struct, pack, unpack_from
from typing import NamedTuple

ANY = -1
"""The expected version that matches every version of a znode."""
_ALL_PERMISSIONS = 31
_HEADER = Struct(">i?i")
_STAT = Struct(">8xq16xi24xq")


class Op(IntEnum):
    CLOSE = -11
    ERROR = -1
    CREATE = 1
    DELETE = 2
    GET = 4
    SET = 5
    GET_ACL = 6
    CHILDREN = 8
    CHECK = 13
    MULTI = 14
    MULTI_READ = 22
    AUTH = 100
    ADD_WATCH = 106


class ErrorCode(IntEnum):
    UNIMPLEMENTED = -6
    NO_NODE = -101
    NO_AUTH = -102
    BAD_VERSION = -103
    NODE_EXISTS = -110
    NOT_EMPTY = -111
    LOGIN_REQUIRED = -124
    QUOTA_EXCEEDED = -125


Step = tuple[Op, bytes]


class ZNode(NamedTuple):
    data: bytes
    mzxid: int
    """The id of the transaction that last wrote the znode."""
    writes: int
    """How often the znode was set since it was created. ZooKeeper calls this its version."""
    pzxid: int
    """The id of the transaction that last created or deleted a child."""


class FailedStep(NamedTuple):
    """The error code of a step in a `multi` request. Steps before the one that failed have the code 0."""

    code: int


def sized(value: bytes | str) -> bytes:
    data = value.encode() if isinstance(value, str) else value
    return pack(">i", len(data)) + data


OPEN = pack(">i", _ALL_PERMISSIONS) + sized("world") + sized("anyone")
"""The entry of an ACL by which everybody may do everything."""
_PRIVATE = pack(">i", _ALL_PERMISSIONS) + sized("auth") + sized("")


def create(path: str, data: bytes = b"", *, private: bool) -> Step:
    """Return a step that creates a znode. Only clients with the same login may use a `private` znode."""
    rights = pack(">i", 1) + (_PRIVATE if private else OPEN)
    return Op.CREATE, sized(path) + sized(data) + rights + pack(">i", 0)


def put(path: str, data: bytes, writes: int = ANY) -> Step:
    return Op.SET, sized(path) + sized(data) + pack(">i", writes)


def check(path: str, writes: int = ANY) -> Step:
    return Op.CHECK, sized(path) + pack(">i", writes)


def delete(path: str, writes: int = ANY) -> Step:
    return Op.DELETE, sized(path) + pack(">i", writes)


def get(path: str) -> Step:
    return Op.GET, sized(path) + b"\0"


def children(path: str) -> Step:
    return Op.CHILDREN, sized(path) + b"\0"


def multi(steps: Iterable[Step]) -> bytes:
    return b"".join(_HEADER.pack(op, False, -1) + body for op, body in steps) + _HEADER.pack(-1, True, -1)


def results(body: bytes) -> Iterator[ZNode | list[str] | FailedStep | None]:
    """Yield the result of each step of a `multi`."""
    at = 0

    def read_int() -> int:
        nonlocal at
        at += 4
        return int(unpack_from(">i", body, at - 4)[0])

    def read_bytes() -> bytes:
        nonlocal at
        size = max(0, read_int())
        at += size
        return body[at - size : at]

    while True:
        op, done, _ = _HEADER.unpack_from(body, at)
        if done:
            return
        at += _HEADER.size
        if op in {Op.GET, Op.SET}:
            data = read_bytes() if op == Op.GET else b""
            yield ZNode(data, *_STAT.unpack_from(body, at))
            at += _STAT.size
        elif op == Op.CHILDREN:
            yield [read_bytes().decode() for _ in range(read_int())]
        elif op == Op.ERROR:
            yield FailedStep(read_int())
        else:
            if op == Op.CREATE:
                read_bytes()
            yield None
