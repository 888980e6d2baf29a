"""`Skips`: what a group has skipped in a partition, so that a later release gets those events. No I/O.

A topic whose format lists several types skips all others. The events stay in the topic, and the group only
notes where: a `Span` says which types were listed while its offsets were read, and where each other type
first occurred. So a skipped event costs no write. The spans are saved in the commit that saves the cursor,
but in an entry of their own, because older nodes drop the fields of a cursor that they do not know. What such
a node reads is in no span.

A consumer that lists a skipped type reads the spans again before it continues. It picks the events of that
type, saves their offsets as *taken*, and then queues them. Each gets a negative offset, as in `replays`, so
the cursor and the broker's offset do not move back.
"""

from collections.abc import Callable, Iterable, Mapping, Set

import msgspec

from coterie._core.codec.records import record_decoder
from coterie._core.ports.log import Segment, Stored

from ..events import OFFSET, is_for_group, with_header
from .reading import Position

_MAX_NAMES = 100
_MAX_NAME = 200
_OTHERS = ""
"""Stands in `Span.unread` for all further types, once a span has no room for a name."""
_SHIFT = 10**15
"""What is subtracted from the offset of a skipped event. The offsets of replays are lower still."""

_encode = msgspec.msgpack.Encoder(order="deterministic").encode


class Span(msgspec.Struct, array_like=True):
    """The offsets from `start` up to `end`, in which a group has skipped the types that are not `listed`."""

    start: int
    end: int
    listed: set[str]
    unread: dict[str, Position] = {}
    """For each skipped type, the position from which the group has yet to get its events."""
    spared: set[int] = set()
    """The events that were not skipped despite their type, because an earlier owner had begun them."""

    def has_skipped(self, offset: int, name: str) -> bool:
        return name not in self.listed and offset not in self.spared

    def note(self, name: str, position: Position) -> None:
        """Record that the event at `position` was skipped."""
        if name not in self.unread and _OTHERS not in self.unread:
            has_room = len(self.unread) < _MAX_NAMES and len(name) <= _MAX_NAME and name.isprintable()
            self.unread[name if has_room else _OTHERS] = position

    def owed(self, names: Set[str]) -> dict[str, Position]:
        """Return where the skipped events begin, for each of these types that may still have some."""
        found = {name: self.unread.get(name, self.unread.get(_OTHERS)) for name in names - self.listed}
        return {name: at for name, at in sorted(found.items()) if at is not None and at.offset < self.end}

    def cut(self, end: Position) -> None:
        """Forget the events from `end` on, which the group will read again."""
        if end.offset < self.end:
            self.end = end.offset
            self.unread = {name: at if at.offset < self.end else end for name, at in self.unread.items()}
            self.spared = {offset for offset in self.spared if offset < self.end}

    def settle(self, names: Set[str]) -> None:
        """Count the types of which nothing is owed as listed. No event in the span may be unfinished."""
        candidates = (names | self.unread.keys()) - {_OTHERS}
        self.listed |= candidates - self.owed(candidates).keys()
        self.unread = {name: at for name, at in self.unread.items() if name not in self.listed}

    def absorb(self, later: Span) -> None:
        """Add the span that follows this one, and lists the same types."""
        self.end = later.end
        self.spared |= later.spared
        if _OTHERS not in self.unread:
            self.unread = later.unread | self.unread


class SavedSkips(msgspec.Struct, frozen=True, array_like=True):
    """The stored form of `Skips`."""

    topic_id: str = ""
    spans: list[Span] = []
    taken: list[int] = []
    """The offsets of the skipped events that are no longer unread, and not done."""

    def lag(self, listed: Set[str]) -> int:
        """Return how many events a consumer that lists these types has to look at."""
        count = len(self.taken)
        for span in self.spans:
            count += span.end - min((at.offset for at in span.owed(listed).values()), default=span.end)
        return count


read_skips: Callable[[bytes], SavedSkips] = record_decoder(SavedSkips, "the events that a group has skipped")


def shifted(offset: int) -> int:
    """Return the negative offset that a skipped event has in the queues and in the journal."""
    return offset - _SHIFT


def as_resumed(event: Stored) -> Stored:
    """Return a skipped event as it is queued."""
    return Stored(shifted(event.offset), with_header(event.record, OFFSET, str(event.offset)), event.time)


class Skips:
    """The skipped events of a partition, for a consumer whose topic has the `listed` types.

    The group continues at `position`. Its events below `done_below` are done.
    """

    def __init__(self, saved: SavedSkips, listed: Set[str], position: int, done_below: int) -> None:
        self.waiting: list[int] = list(saved.taken)
        """The sorted offsets of the taken events that are not queued yet."""
        self._topic_id = saved.topic_id
        self._listed = listed
        self._spans = _simplified(saved.spans, listed, done_below)
        last = self._spans[-1] if self._spans else None
        if last is None or last.end != position or last.listed != listed:
            self._spans.append(Span(position, position, set(listed)))

    def saved(self, queued: Iterable[int]) -> bytes:
        """Return the entry to store. `queued` are the negative offsets of all unfinished events."""
        resumed = [offset + _SHIFT for offset in queued if offset >= -_SHIFT]
        spans = [span for span in self._spans if span.start < span.end]
        return _encode(SavedSkips(self._topic_id, spans, sorted({*resumed, *self.waiting})))

    def skip(self, name: str, position: Position) -> None:
        """Record that a newly read event was skipped."""
        self._spans[-1].note(name, position)

    def spare(self, offset: int) -> None:
        """Record that a newly read event was queued, although its type is not listed."""
        self._spans[-1].spared.add(offset)

    def advance(self, position: int) -> None:
        """Record that the group has read up to `position`."""
        self._spans[-1].end = position

    def was_skipped(self, offset: int, name: str) -> bool:
        """Return whether an event of the type `name` was skipped when the group first read it."""
        for span in self._spans:
            if span.start <= offset < span.end:
                return span.has_skipped(offset, name)
        return name not in self._listed

    def next_owed(self) -> int | None:
        """Return the offset from which to look for skipped events of the listed types, if there is one."""
        owed = (at.offset for span in self._spans for at in span.owed(self._listed).values())
        return min(owed, default=None)

    def take(self, offset: int, segment: Segment, names: Mapping[int, str], group: str) -> None:
        """Add the owed events of a segment that was read at `next_owed` to `waiting`.

        `names` has the types of its events, by offset.
        """
        span = next(each for each in self._spans if offset < each.end)
        end = min(span.end, segment.next_offset) if segment.next_offset > offset else span.end
        owed = span.owed(self._listed)
        for event in segment.records:
            name = names.get(event.offset, _OTHERS)
            at = owed.get(name)
            if at is None or not at.offset <= event.offset < end:
                continue
            is_wanted = not at.repeats(event) and is_for_group(event.record, group)
            if is_wanted and span.has_skipped(event.offset, name):
                self.waiting.append(event.offset)
            owed[name] = at.after(event)
        for name, at in owed.items():
            span.unread[name] = Position(max(at.offset, end), at.number)


def still_valid(saved: SavedSkips, topic_id: str, end: Position) -> SavedSkips:
    """Return `saved` without the events from `end` on, which the group will read again."""
    if saved.topic_id != topic_id:
        return SavedSkips(topic_id)
    spans = [span for span in saved.spans if span.start < end.offset]
    for span in spans:
        span.cut(end)
    return SavedSkips(topic_id, spans, [offset for offset in saved.taken if offset < end.offset])


def without_expired(saved: SavedSkips, listed: Set[str], first: int) -> SavedSkips:
    """Drop the spans that end before the partition's `first` offset, unless their loss must be reported."""
    spans = [span for span in saved.spans if span.end > first or span.owed(listed)]
    return SavedSkips(saved.topic_id, spans, saved.taken)


def _simplified(spans: Iterable[Span], listed: Set[str], done_below: int) -> list[Span]:
    """Merge and drop the spans whose events are done, so that deployments do not pile them up."""
    merged: list[Span] = []
    for span in spans:
        if span.end <= done_below:
            span.settle(listed)
            if merged and merged[-1].end == span.start and merged[-1].listed == span.listed:
                merged[-1].absorb(span)
                continue
        merged.append(span)
    return [span for span in merged if span.unread or span.end > done_below]
