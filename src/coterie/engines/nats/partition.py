"""One partition of a topic: a stream whose messages each hold the records of one or more appends.

A message's records have the offsets from its sequence times 1024 on. An append is never split, so all of its
records are there, or none.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from datetime import datetime
from itertools import accumulate, chain
from typing import NamedTuple

import msgspec

from ...errors import TooLarge
from ...ports.entropy import Entropy
from ...ports.log import Record, Segment, Stored
from ...ports.usage import Usage
from ..common.batching import Batcher
from .jetstream import ApiError, JetStream, StoredMessage

__all__ = ["SPAN", "PartitionStream", "seconds"]

SPAN = 1024
"""How many offsets a message takes, and the most records that it holds."""
_MAX_IN_FLIGHT = 2
_ENVELOPE_BYTES = 1024
_AT_ONCE = 64
_MAX_MESSAGES = 1000
_MAX_SEGMENT_BYTES = 4 * 1024 * 1024
_PAUSE_S = 0.05

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[list[Record]]).decode


class _Append(NamedTuple):
    data: msgspec.Raw
    records: int


class PartitionStream:
    """A client's view of the stream `name`. `check_topic` raises if the topic was deleted."""

    def __init__(
        self,
        jetstream: JetStream,
        name: str,
        *,
        replicas: int,
        entropy: Entropy,
        check_topic: Callable[[], Awaitable[object]],
    ) -> None:
        self.name: str = name
        self._check_topic = check_topic
        self._jetstream = jetstream
        self._replicas = replicas
        self._id = entropy.identifier()
        self._number = 0
        """The number of the last message. With `_id` it tells the server whether it has stored a message."""
        self._newest = 0
        """The newest sequence that this client knows of. A member that tells of less is behind."""
        self._density = 1.0
        """How many records a message had on average when this client last read."""
        self._loop = asyncio.get_running_loop()
        self._appends: Batcher[_Append, int] = Batcher(
            self._store,
            jetstream.config,
            max_batch=SPAN,
            max_under_way=_MAX_IN_FLIGHT,
        )
        self._states: Batcher[None, dict[str, int]] = Batcher(
            self._read_state,
            jetstream.config,
            max_batch=1,
            merge_equal=True,
        )

    # Appending

    def queues(self) -> Iterable[Usage]:
        """Return how full its queues and pools are."""
        yield self._appends.usage("nats appends")

    async def append(self, records: Sequence[Record]) -> int:
        """Append `records` and return the offset of the last."""
        append = _Append(msgspec.Raw(_encode(records)), len(records))
        size, room = len(append.data), self._jetstream.client.max_payload - _ENVELOPE_BYTES
        if size > room:
            raise TooLarge(
                f"{size} bytes in one append; the server takes {room}",
                hint="raise max_payload of the server, or append less at once",
            )
        return await self._appends.ask(append, max(size / room, append.records / SPAN))

    async def _store(self, appends: list[_Append], deadline: float) -> list[int]:
        """Store appends as one message, and return the offset of the last record of each."""
        self._number += 1
        try:
            sequence = await self._jetstream.publish(
                f"{self.name}.records",
                _encode([append.data for append in appends]),
                f"{self._id}-{self._number}",
                deadline=deadline,
                check_stream=self._check_topic,
            )
        except ApiError as error:
            raise self._jetstream.refusal(error) from error
        self._newest = max(self._newest, sequence)
        return [sequence * SPAN + end - 1 for end in accumulate(append.records for append in appends)]

    async def close(self) -> None:
        """End calls with `Unavailable`."""
        await self._appends.close()
        await self._states.close()

    # Reading

    async def read(self, start: int, limit: int) -> Segment:
        """Return up to `limit` records from `start` on.

        A replica may miss the last appends and purges, so with several the leader's bounds are read first.
        """
        state = await self.state() if self._replicas > 1 else None
        last, oldest = (None, 0) if state is None else (int(state["last_seq"]), int(state["first_seq"]))
        start = max(start, oldest * SPAN)
        records: list[Stored] = []
        following, size, ended = max(start // SPAN, 1), 0, False
        while len(records) < limit and size < _MAX_SEGMENT_BYTES and not ended:
            wanted = min(int((limit - len(records)) / self._density) + 1, _MAX_MESSAGES)
            messages = await self._messages(following, wanted, last)
            if not messages:
                break
            before = len(records)
            for message in messages:
                size += len(message.data)
                records += _records(message, start)
            self._density = max(1.0, (len(records) - before) / len(messages))
            following = messages[-1].sequence + 1
            self._newest = max(self._newest, following - 1)
            ended = last is None and len(messages) < wanted
        if len(records) > limit:
            return Segment(tuple(records[:limit]), records[limit].offset)
        # Past the unused offsets of the last message, so that a reader at the end has no lag.
        return Segment(tuple(records), following * SPAN if records else start)

    def segment_of(self, message: StoredMessage) -> Segment:
        """Return the records of a message that the server has pushed."""
        self._newest = max(self._newest, message.sequence)
        return Segment(tuple(_records(message, 0)), (message.sequence + 1) * SPAN)

    async def _messages(self, sequence: int, count: int, last: int | None) -> list[StoredMessage]:
        """Return messages from `sequence` on without a gap. What a replica lacks is read from the leader.

        `last` is the leader's newest sequence, or None if only one server has the stream.
        """
        if last is not None and sequence > last:
            return []
        request = {"seq": sequence, "batch": count, "max_bytes": _MAX_SEGMENT_BYTES}
        answer = await self._jetstream.read_any(self.name, request)
        kept: list[StoredMessage] = []
        for message in answer.messages if answer else ():
            if kept and message.sequence != kept[-1].sequence + 1:
                break
            kept.append(message)
        if kept or (last is None and answer is not None):
            return kept
        last = await self.last() if last is None else last
        end = min(sequence + min(count, _AT_ONCE), last + 1)
        asked = (self._jetstream.read(self.name, {"seq": number}) for number in range(sequence, end))
        return [message for message in await asyncio.gather(*asked) if message is not None]

    async def last(self) -> int:
        """Return the leader's newest sequence."""
        return int((await self.state())["last_seq"])

    async def state(self) -> dict[str, int]:
        """Return the state of the stream's leader, and not of an old one that lags behind."""
        return await self._states.ask(None)

    async def _read_state(self, _: list[None], deadline: float) -> list[dict[str, int]]:
        while True:
            state = await self._jetstream.state(self.name)
            if int(state["last_seq"]) >= self._newest:
                self._newest = int(state["last_seq"])
                return [state]
            if self._loop.time() > deadline:
                raise self._jetstream.unavailable(sent=False)
            await asyncio.sleep(_PAUSE_S)

    async def reaches(self, offset: int) -> bool:
        """Return whether a record at `offset` or after it is kept."""
        state = await self.state()
        within = offset - int(state["last_seq"]) * SPAN
        if not state["messages"] or within >= SPAN:
            return False
        return within <= 0 or await self.first_kept(offset) == offset

    async def first_kept(self, offset: int) -> int:
        """Return `offset`, or the first one of the next message if no record is left in its own."""
        sequence, within = divmod(offset, SPAN)
        if not within or not sequence:  # No message has the sequence 0.
            return offset
        message = await self._jetstream.read(self.name, {"seq": sequence})
        count = 0 if message is None else _count(message)
        return offset if within < count else (sequence + 1) * SPAN


def _count(message: StoredMessage) -> int:
    return sum(map(len, _decode(message.data)))


def _records(message: StoredMessage, start: int) -> list[Stored]:
    first = message.sequence * SPAN
    time = seconds(message.time)
    return [
        Stored(offset, record, time)
        for offset, record in enumerate(chain.from_iterable(_decode(message.data)), first)
        if offset >= start
    ]


def seconds(time: str) -> float:
    """Return the time that the server has written, in seconds since 1970."""
    # The server writes nanoseconds, which `fromisoformat` does not read.
    head, _, rest = time.rstrip("Z").partition(".")
    return datetime.fromisoformat(f"{head}+00:00").timestamp() + float(f"0.{rest or 0}")
