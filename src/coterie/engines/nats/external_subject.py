"""A subject of programs that know nothing of Coterie, such as `nats://host:4222/shop.clicks`.

Some stream must keep its messages. An offset is the sequence of a message in that stream.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress

from nats.aio.msg import Msg
from nats.errors import Error as NatsError

from ...errors import InvalidArgument, InvalidConfiguration, NotFound
from ...ports.background import wait_at_most
from ...ports.entropy import Entropy
from ...ports.external import as_bytes, as_text
from ...ports.guarantees import Durability, Scope
from ...ports.log import Bounds, LogGuarantees, Record, Segment, Stored, validate_limit, validate_records
from .config import NatsConfig
from .jetstream import NO_STREAM, ApiError, JetStream, StoredMessage
from .partition import seconds

__all__ = ["NatsSubject"]

_KEY = "Key"
"""The header that has the key of an event."""
_HEADER_NAME = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)
_POLL_S = 1.0
_BATCH = 500


class NatsSubject:
    """`ExternalTopic` with one partition."""

    def __init__(self, config: NatsConfig, subject: str, entropy: Entropy) -> None:
        self.subject: str = subject
        self.jetstream: JetStream = JetStream(config, entropy)
        self._entropy = entropy
        self._retention = ""
        self._opening = asyncio.Lock()
        self._stream = ""
        self._connected = False
        self.guarantees: LogGuarantees = LogGuarantees(
            engine="nats",
            durability=Durability.PROCESS_CRASH,
            scope=Scope.NETWORK,
            max_append_records=1,
            max_partitions=1,
            sparse_offsets=True,
        )

    async def stream(self) -> str:
        """Return the stream that keeps the messages. The first call connects."""
        async with self._opening:
            if not self._stream:
                if not self._connected:
                    await self.jetstream.open()
                    self._connected = True
                names = (await self.jetstream.api("STREAM.NAMES", {"subject": self.subject})).get("streams")
                if not names:
                    raise NotFound(
                        f"no stream of {self.jetstream.server_name} keeps the subject {self.subject!r}",
                        hint=f"create one: nats stream add --subjects {self.subject}",
                    )
                self._retention = (await self.jetstream.api(f"STREAM.INFO.{names[0]}"))["config"]["retention"]
                self._stream = str(names[0])
        return self._stream

    async def partitions(self) -> int:
        await self.stream()
        return 1

    def partition_of(self, key: str, partitions: int) -> int:
        return 0

    async def append(self, partition: int, records: Sequence[Record]) -> int:
        validate_records(records, self.guarantees)
        return await self.publish(records[0])

    async def publish(self, record: Record, id_: str = "") -> int:
        """Store a message and return its sequence. By its id, the stream recognizes a repeated attempt."""
        await self.stream()
        headers = dict(record.headers) | ({_KEY: record.key} if record.key else {})
        if wrong := [name for name in headers if not _HEADER_NAME.fullmatch(name)]:
            raise InvalidArgument(f"NATS does not allow the header name {wrong[0]!r}")
        # A stream compares the ids of all its subjects.
        id_ = f"{self.subject}/{id_}" if id_ else self._entropy.identifier()
        with self._refusals():
            return await self.jetstream.publish(self.subject, record.value, id_, headers)

    @contextmanager
    def _refusals(self) -> Iterator[None]:
        """Turn the errors of JetStream into Coterie's. If the stream is gone, the next call looks for one."""
        try:
            yield
        except ApiError as error:
            if error.code == NO_STREAM:
                self._stream = ""
            raise self.jetstream.refusal(error) from error

    async def read(self, partition: int, offset: int, *, limit: int) -> Segment:
        validate_limit(limit)
        stream, found = await self.stream(), []
        if self._retention != "limits":
            raise InvalidConfiguration(
                f"the stream {stream} deletes acknowledged messages, so reading by offset would miss some",
                hint="name a durable consumer in the URL: ?consumer=NAME",
            )
        request = {"next_by_subj": self.subject, "batch": min(limit, _BATCH)}
        answer = await self.jetstream.read_any(stream, {"seq": max(offset, 1), **request})
        messages = [] if answer is None else answer.messages
        if not messages:  # The stream may not allow direct reads; and a replica may be behind.
            message = await self._next(stream, offset)
            messages = [] if message is None else [message]
        for message in messages:
            headers = _headers(message.headers) if message.given is None else message.given
            record = self.record_of(message.data, headers)
            found.append(Stored(message.sequence, record, seconds(message.time)))
        return Segment(tuple(found), found[-1].offset + 1 if found else offset)

    def record_of(self, data: bytes, headers: Mapping[str, str]) -> Record:
        """Return a message as a record, without the headers that are meant for the server."""
        kept = tuple(each for each in headers.items() if each[0] != _KEY and not each[0].startswith("Nats-"))
        return Record(data, as_text(as_bytes(headers.get(_KEY, ""))), kept)

    async def _next(self, stream: str, offset: int) -> StoredMessage | None:
        with self._refusals():
            return await self.jetstream.read(stream, {"seq": max(offset, 1), "next_by_subj": self.subject})

    async def wait(self, partition: int, offset: int) -> None:
        stream, arrived = await self.stream(), asyncio.Event()

        async def arrive(_: Msg) -> None:
            arrived.set()

        subscription = await self.jetstream.client.subscribe(self.subject, cb=arrive)
        try:
            while await self._next(stream, offset) is None:
                await wait_at_most(arrived, _POLL_S)
                arrived.clear()
        finally:
            with suppress(NatsError, OSError):
                await subscription.unsubscribe()

    async def bounds(self, partition: int) -> Bounds:
        stream = await self.stream()
        with self._refusals():
            state = await self.jetstream.state(stream)
            # Later messages of other subjects must not count as lag.
            last = await self.jetstream.read(stream, {"last_by_subj": self.subject})
        first = int(state["first_seq"] if state["messages"] else state["last_seq"] + 1)
        return Bounds(first, first if last is None else last.sequence + 1)

    async def close(self) -> None:
        if self._connected:
            await self.jetstream.close()


def _headers(text: bytes) -> dict[str, str]:
    """Return the headers of a message as the server keeps them."""
    lines = text.decode("utf-8", "replace").split("\r\n")[1:]
    pairs = (line.partition(":") for line in lines if ":" in line)
    return {name.strip(): value.strip() for name, _, value in pairs}
