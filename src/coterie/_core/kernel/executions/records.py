"""What code asks of Coterie within an execution, and what is recorded of it. No I/O."""

from __future__ import annotations

import enum
from collections.abc import Collection, Sequence

import msgspec

from ...ports.codec import UNENCODABLE, canonical_digest
from ...ports.context import CURRENT
from .items import ItemMarks, Items
from .lasting import Held, Variables

__all__ = [
    "FINAL_READS",
    "REPLY_TO",
    "VALUE_OF",
    "Ask",
    "Record",
    "RecordKind",
    "classes_in",
    "digest_of",
    "up_to_last_effect",
]

FINAL_READS = "the end of what was read"
"""The name of a record that makes earlier ones final, and that no replay asks for."""
VALUE_OF = "the value of "
"""With the name of a `once`, that of the record of its value."""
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
    variables: Variables | None = None
    """Those of the lasting objects that its function held."""
    items: ItemMarks | None = None
    """Of what the code around it was working on."""
    telling: tuple[str, ...] = ()
    """As in `Items`."""


class Ask(msgspec.Struct, eq=False, gc=False):
    """An operation, known by what it is and not by its position (rule 1)."""

    name: str
    """What it does, and to what: `put stock/tea`."""
    digest: bytes = b""
    """Of its arguments, and of the principal that it is made for."""
    held: Held | None = None
    """The lasting objects that its function holds."""
    items: Items | None = None
    """What the code around it is working on."""

    def __post_init__(self) -> None:
        here = CURRENT.get(None)
        if here is not None and here.principal is not None:  # For somebody else, it is another operation.
            self.digest = digest_of((self.digest, here.principal.identity))

    def matches(self, record: Record) -> bool:
        """Return whether `record` is of an equal operation."""
        if record.name != self.name or (self.held is not None and self.held.difference(record.variables)):
            return False
        return record.digest == self.digest

    def other_items(self, record: Record) -> list[str]:
        """Return the places in which its items differ from those of `record`."""
        return self.items.differing(record.items) if self.items is not None else []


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
