"""The operations that code requests inside an execution, and the records that are kept of them. No I/O."""

import enum
from collections.abc import Collection, Sequence

import msgspec

from ..codec import UNENCODABLE, canonical_digest
from ..ports.context import CURRENT

FINAL_READS = "the end of what was read"
"""The name of a marker record that makes all earlier reads final. A replay never asks for it."""
REMEMBER = "remember"
"""The name of the record of a remembered value."""
WRITES_OF = "the writes of "
"""The name prefix for the record of a rehearsed transaction's writes. The transaction's name follows."""
REPLY_TO = "the reply to "
"""The name prefix for the record of a call's reply. The key of the call's intent follows."""


class RecordKind(enum.IntEnum):
    """The kind of a record, which determines whether the records before it are final and must be replayed."""

    READ = 0
    """The operation changed nothing. It is replayed only if an effect follows it."""
    EFFECT = 1
    """The operation changed something, so everything that was read before it is final."""
    INTENT = 2
    """A call is about to be sent.

    This counts as an effect, unless the call has replied and changed nothing.
    """
    REPLY = 3
    """The reply to a call. This counts as an effect if the call changed something."""


class Record(msgspec.Struct, array_like=True, omit_defaults=True, gc=False):
    """One recorded operation, and the result that the code received."""

    kind: RecordKind
    name: str
    digest: bytes = b""
    answer: bytes = b""
    """The encoded result. For an intent, this is the intent's key."""
    branch: str = ""
    failed: bool = False
    """Whether `answer` is an error."""
    in_handler: bool = False
    """Whether the code was in an `except`, or in a `finally` after an error."""
    page: int = 0
    version: int = 0
    """The number and the version of the record's page, once it is stored."""
    is_optional: bool = False
    """See `OperationId.is_optional`."""


class OperationId(msgspec.Struct, eq=False, gc=False):
    """Identifies an operation that the code requests by its name and arguments, not by its position."""

    name: str
    """The action and its target, such as `put stock/tea`."""
    digest: bytes = b""
    """A digest of the operation's arguments and of the principal on whose behalf it runs."""
    is_optional: bool = False
    """Whether a replay may omit, add or reorder the operation. True for messages and for `remember`."""
    keeps_turn: bool = False
    """Whether the operation waits for its turn even after the replay has abandoned the recorded order."""

    def __post_init__(self) -> None:
        here = CURRENT.get(None)
        # The same request for another principal is a different operation.
        if here is not None and here.principal is not None:
            self.digest = digest_of((self.digest, here.principal.identity))

    def matches(self, record: Record) -> bool:
        """Return whether `record` is a record of the same operation."""
        return record.name == self.name and record.digest == self.digest


def digest_of(arguments: object) -> bytes:
    """Return a digest that is equal for equal arguments in any process. Empty if they cannot be encoded."""
    try:
        return canonical_digest(arguments)
    except UNENCODABLE:
        return b""


def classes_in(value: object) -> list[str]:
    """Return the class name of a value, or those of its items. A value's digest does not cover its class."""
    return [type(each).__name__ for each in (value if isinstance(value, (list, tuple)) else (value,))]


def up_to_last_effect(records: Sequence[Record], changed: Collection[str]) -> int:
    """Return how many of `records` are replayed: all up to and including the last effect.

    `changed` contains the keys of the calls that had an effect.
    """
    replied: set[str] = set()
    for count in range(len(records), 0, -1):
        record = records[count - 1]
        if record.kind is RecordKind.EFFECT:
            return count
        if record.kind is RecordKind.INTENT:
            key = record.answer.decode()
            if key in changed or key not in replied:
                return count
        elif record.name.startswith(REPLY_TO):
            key = record.name.removeprefix(REPLY_TO)
            replied.add(key)
            if record.kind is RecordKind.REPLY and key in changed:
                return count
    return 0
