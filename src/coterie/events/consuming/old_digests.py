"""Lets a handler continue an older journal, in which `Event.attempt` was a part of an event's digest.

A record of a first attempt matches anyway, because digests leave out default values. For any
other attempt, this module finds the number with which the recorded digest was computed.
"""

from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager

from coterie._core.codec.digests import DIGEST_CHOOSER
from coterie._core.effects.records import Record

_FIELDS_OF_AN_EVENT = frozenset({"value", "key", "id", "time", "partition", "offset"})
_USUAL_RETRIES = range(2, 11)
"""The attempts that the default policy allows. A replayed dead letter begins to count at 1 again."""


@contextmanager
def matching_old_digests(records: Sequence[Record], attempt: int) -> Generator[None]:
    """Inside the `with` block, give an operation its older digest, if the journal has that."""
    with DIGEST_CHOOSER.set(_OldDigests(records, attempt).choose if records else None):
        yield


class _OldDigests:
    def __init__(self, records: Sequence[Record], attempt: int) -> None:
        self._recorded = {record.digest for record in records}
        self._attempts = sorted({attempt, *_USUAL_RETRIES} - {1}, reverse=True)
        self._by_attempt: dict[bytes, dict[int, bytes]] = {}
        """The old forms of unrecorded digests. These may be a part of another digest, as in a start."""

    def choose(self, data: object, digest: Callable[[object], bytes]) -> bytes:
        """Return the digest of `data` that is in the journal, or else its usual digest."""
        usual = digest(data)
        if usual in self._recorded or self._numbered(data, self._attempts[0]) == data:
            return usual
        old = {attempt: digest(self._numbered(data, attempt)) for attempt in self._attempts}
        self._by_attempt[usual] = old
        return next((each for each in old.values() if each in self._recorded), usual)

    def _numbered(self, data: object, attempt: int) -> object:
        """Return `data` as an older journal has digested it in this attempt."""
        if isinstance(data, bytes) and data in self._by_attempt:
            return self._by_attempt[data][attempt]
        if isinstance(data, list):
            return [self._numbered(each, attempt) for each in data]
        if not isinstance(data, dict):
            return data
        if data.keys() >= _FIELDS_OF_AN_EVENT:
            return {"attempt": attempt, **data}
        return {name: self._numbered(each, attempt) for name, each in data.items()}
