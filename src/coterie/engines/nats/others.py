"""A subject of programs that know nothing of Coterie, such as `nats://host:4222/shop.clicks`.

Some stream must keep its messages. An offset is the sequence of a message in that stream.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from urllib.parse import urlsplit, urlunsplit

from nats.aio.msg import Msg
from nats.errors import Error as NatsError

from ...errors import InvalidConfiguration, NotFound
from ...ports.entropy import Entropy
from ...ports.guarantees import Durability, Scope
from ...ports.log import Bounds, LogGuarantees, Record, Segment, Stored, validate_limit, validate_records
from .config import NatsConfig
from .jetstream import ApiError, JetStream, StoredMessage
from .partition import seconds

__all__ = ["NatsSubject", "open_topic"]

_KEY = "Key"
"""The header that has the key of an event."""
_POLL_S = 1.0
_BATCH = 500


class NatsSubject:
    """`ExternalTopic` with one partition."""

    def __init__(self, config: NatsConfig, subject: str, entropy: Entropy) -> None:
        self.subject: str = subject
        self._jetstream = JetStream(config, entropy)
        self._opening = asyncio.Lock()
        self._stream = ""
        self._connected = False
        self._guarantees = LogGuarantees(
            engine="nats",
            durability=Durability.PROCESS_CRASH,
            scope=Scope.NETWORK,
            max_append_records=1,
            max_partitions=1,
        )

    @property
    def guarantees(self) -> LogGuarantees:
        return self._guarantees

    async def _open(self) -> str:
        """Return the stream that keeps the messages; connect before, if that was not done."""
        async with self._opening:
            if not self._stream:
                if not self._connected:
                    await self._jetstream.open()
                    self._connected = True
                names = (await self._jetstream.api("STREAM.NAMES", {"subject": self.subject})).get("streams")
                if not names:
                    raise NotFound(
                        f"no stream of {self._jetstream.server_name} keeps the subject {self.subject!r}",
                        hint=f"make one: nats stream add --subjects {self.subject}",
                    )
                self._stream = str(names[0])
        return self._stream

    async def partitions(self) -> int:
        await self._open()
        return 1

    def partition_of(self, key: str, partitions: int) -> int:
        return 0

    async def append(self, partition: int, records: Sequence[Record]) -> int:
        validate_records(records, self._guarantees)
        await self._open()
        (record,) = records
        headers = dict(record.headers) | ({_KEY: record.key} if record.key else {})
        try:
            return await self._jetstream.publish(self.subject, record.value, "", headers)
        except ApiError as error:
            raise self._jetstream.refusal(error) from error

    async def read(self, partition: int, offset: int, *, limit: int) -> Segment:
        validate_limit(limit)
        stream, found = await self._open(), []
        request = {"next_by_subj": self.subject, "batch": min(limit, _BATCH)}
        answer = await self._jetstream.read_any(stream, {"seq": max(offset, 1), **request})
        messages = [] if answer is None else answer.messages
        if not messages:  # The stream may not allow direct reads; and a replica may be behind.
            message = await self._next(stream, offset)
            messages = [] if message is None else [message]
        for message in messages:
            headers = dict(_headers(message.headers) if message.given is None else message.given)
            key = headers.pop(_KEY, "")
            record = Record(message.data, key, tuple(headers.items()))
            found.append(Stored(message.sequence, record, seconds(message.time)))
        return Segment(tuple(found), found[-1].offset + 1 if found else offset)

    async def _next(self, stream: str, offset: int) -> StoredMessage | None:
        return await self._jetstream.read(stream, {"seq": max(offset, 1), "next_by_subj": self.subject})

    async def wait(self, partition: int, offset: int) -> None:
        stream, arrived = await self._open(), asyncio.Event()

        async def arrive(_: Msg) -> None:
            arrived.set()

        subscription = await self._jetstream.client.subscribe(self.subject, cb=arrive)
        try:
            while await self._next(stream, offset) is None:
                arrived.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(_POLL_S):
                        await arrived.wait()
        finally:
            with suppress(NatsError, OSError):
                await subscription.unsubscribe()

    async def bounds(self, partition: int) -> Bounds:
        state = await self._jetstream.state(await self._open())
        end = int(state["last_seq"]) + 1
        return Bounds(int(state["first_seq"]) if state["messages"] else end, end)

    async def close(self) -> None:
        if self._connected:
            await self._jetstream.close()


def _headers(text: bytes) -> dict[str, str]:
    """Return the headers of a message as the server keeps them."""
    lines = text.decode("utf-8", "replace").split("\r\n")[1:]
    pairs = (line.partition(":") for line in lines if ":" in line)
    return {name.strip(): value.strip() for name, _, value in pairs}


def open_topic(url: str, *, entropy: Entropy) -> NatsSubject:
    """Return the subject that the path of `url` names. It connects when it is first used."""
    parts = urlsplit(url)
    subject = parts.path.strip("/")
    if not subject or "/" in subject or "*" in subject or ">" in subject:
        raise InvalidConfiguration("the URL names no subject", hint="write nats://host:4222/shop.clicks")
    return NatsSubject(NatsConfig.from_url(urlunsplit(parts._replace(path=""))), subject, entropy)
