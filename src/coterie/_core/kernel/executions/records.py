"""What code asks of Coterie within an execution, and what is recorded of it. No I/O."""

from __future__ import annotations

import enum
from collections.abc import Collection, Sequence

import msgspec

from ...ports.codec import UNENCODABLE, canonical_digest
from ...ports.context import CURRENT

__all__ = [
    "FINAL_READS",
    "REPLY_TO",
    "WRITES_OF",
    "Ask",
    "Record",
    "RecordKind",
    "classes_in",
    "digest_of",
    "up_to_last_effect",
]

FINAL_READS = "the end of what was read"
"""The name of a record that makes earlier ones final, and that no replay asks for."""
WRITES_OF = "the writes of "
"""With the name of a transaction that is rehearsed, that of the record of its writes."""
REPLY_TO = "the reply to "
"""With the key of an intent, the name of the record of its reply."""


class RecordKind(enum.IntEnum):
    """What a record means for the records before it."""

    READ = 0
    """Nothing has changed. It only counts if an effect follows."""
    EFFECT = 1
    """Something has changed, so all that was seen before it is final."""
    INTENT = 2
    """A call is about to be sent. It counts as an effect, unless its reply is known and nothing changed."""
    REPLY = 3
    """It counts as an effect if its call has changed something."""


class Record(msgspec.Struct, array_like=True, omit_defaults=True, gc=False):
    """One operation, and the answer that the code got."""

    kind: RecordKind
    name: str
    digest: bytes = b""
    answer: bytes = b""
    """For an intent, its key."""
    branch: str = ""
    failed: bool = False
    """Whether the answer is an error."""
    in_handler: bool = False
    """Whether the code was in an `except`, or in a `finally` after an error."""
    page: int = 0
    version: int = 0
    """The number and the version of its page, once it is stored."""
    is_optional: bool = False
    """As in `Ask`."""


class Ask(msgspec.Struct, eq=False, gc=False):
    """An operation, known by what it is and not by its position (rule 1)."""

    name: str
    """What it does, and to what: `put stock/tea`."""
    digest: bytes = b""
    """Of its arguments, and of the principal that it is made for."""
    is_optional: bool = False
    """Whether a replay may omit it, add it, or ask for it out of order: a message, or a `remember`."""
    keeps_turn: bool = False
    """Whether it waits for its turn even in a replay that has given up the recorded order."""

    def __post_init__(self) -> None:
        here = CURRENT.get(None)
        if here is not None and here.principal is not None:  # For somebody else, it is another operation.
            self.digest = digest_of((self.digest, here.principal.identity))

    def matches(self, record: Record) -> bool:
        """Return whether `record` is of an equal operation."""
        return record.name == self.name and record.digest == self.digest


def digest_of(arguments: object) -> bytes:
    """Return a digest that is the same for equal arguments, in any process. Empty if they have none."""
    try:
        return canonical_digest(arguments)
    except UNENCODABLE:
        return b""


def classes_in(value: object) -> list[str]:
    """Return the name of the class of a value, or those of its items. Its digest says nothing about them."""
    return [type(each).__name__ for each in (value if isinstance(value, list | tuple) else (value,))]


def up_to_last_effect(records: Sequence[Record], changed: Collection[str]) -> int:
    """Return how many of `records` are replayed (rule 3). `changed` has the keys of calls with an effect."""
    replied: set[str] = set()
    for count in range(len(records), 0, -1):
        record = records[count - 1]
        if record.kind is RecordKind.EFFECT:
            return count
        if record.kind is RecordKind.INTENT:
            if (key := record.answer.decode()) in changed or key not in replied:
                return count
        elif record.name.startswith(REPLY_TO):
            replied.add(key := record.name.removeprefix(REPLY_TO))
            if record.kind is RecordKind.REPLY and key in changed:
                return count
    return 0
