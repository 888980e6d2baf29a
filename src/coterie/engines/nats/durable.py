"""A durable pull consumer that other programs share: `nats://host:4222/shop.clicks?consumer=pricing`."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Collection, Sequence
from contextlib import suppress

from nats.aio.msg import Msg
from nats.aio.subscription import Subscription
from nats.errors import Error as NatsError

from ...errors import InvalidConfiguration, Outcome, Unavailable
from ...ports.background import wait_at_most
from ...ports.queue import Message
from .external_subject import NatsSubject
from .jetstream import ApiError

__all__ = ["DurableConsumer"]

_PULL_S = 0.5
"""How long the server holds a pull request if it has no messages."""
_SILENCE_S = 3.0


class DurableConsumer:
    """`Queue`. A message's id is its place in the stream, so every message has one."""

    def __init__(self, subject: NatsSubject, name: str) -> None:
        self._subject = subject
        self._jetstream = subject.jetstream
        self._name = name
        self._max_batch = 0
        self._inbox: Subscription | None = None
        self._expected = 0
        """How many more messages the current pull request can bring."""
        self._pulled = asyncio.Event()
        self._refusal = ""
        self._arrived: list[Msg] = []
        self._returned: list[tuple[Message, Msg]] = []

    async def check(self) -> None:
        stream = await self._subject.stream()
        hint = f"create one: nats consumer add {stream} {self._name} --pull --ack explicit"
        try:
            config = (await self._jetstream.api(f"CONSUMER.INFO.{stream}.{self._name}"))["config"]
        except ApiError as error:
            if error.not_found:
                raise InvalidConfiguration(
                    f"the stream {stream} has no consumer {self._name!r}", hint=hint
                ) from error
            raise self._jetstream.refusal(error) from error
        if config.get("deliver_subject") or config["ack_policy"] != "explicit":
            raise InvalidConfiguration(
                f"{self._name!r} is not a pull consumer with explicit acknowledgements", hint=hint
            )
        self._max_batch = config.get("max_batch", 0)

    async def send(self, messages: Sequence[Message]) -> None:
        for message in messages:
            await self._subject.publish(message.record, message.id)

    async def receive(self, prefetch: int) -> Sequence[Message]:
        while not self._arrived:
            try:
                await self._pull(prefetch)
            except (NatsError, OSError) as error:
                self._refusal = str(error)
            if self._refusal and not self._arrived:
                await self.check()
                raise Unavailable(
                    f"the consumer {self._name!r}: {self._refusal}", outcome=Outcome.NOT_APPLIED
                )
        return self._take(prefetch)

    async def _pull(self, prefetch: int) -> None:
        """Ask for messages, and return when the request has ended."""
        stream, client = await self._subject.stream(), self._jetstream.client
        if self._inbox is None:
            await self.check()
            self._inbox = await client.subscribe(client.new_inbox(), cb=self._arrive)
        self._expected, self._refusal = min(prefetch, self._max_batch or prefetch), "it does not answer"
        self._pulled.clear()
        # With both options, the server waits for the first message but not for a full batch.
        request = json.dumps({"batch": self._expected, "no_wait": True, "expires": int(_PULL_S * 1e9)})
        await client.publish(
            f"$JS.API.CONSUMER.MSG.NEXT.{stream}.{self._name}", request.encode(), self._inbox.subject
        )
        await wait_at_most(self._pulled, _SILENCE_S)

    async def _arrive(self, message: Msg) -> None:
        if message.reply:
            self._arrived.append(message)
            self._expected -= 1
        else:  # A status ends the request. 404 and 408 mean that there are no more messages.
            status = message.headers or {}
            self._expected, self._refusal = 0, "" if status.get("Status") in {"404", "408"} else str(status)
        if self._expected <= 0:
            self._pulled.set()

    def _take(self, count: int) -> list[Message]:
        taken, self._arrived = self._arrived[:count], self._arrived[count:]
        messages = []
        for each in taken:
            # With the time, because a stream that is created again reuses its sequence numbers.
            id_ = f"{each.metadata.sequence.stream}@{each.metadata.timestamp.timestamp()}"
            messages.append(Message(self._subject.record_of(each.data, each.headers or {}), id_))
        self._returned += zip(messages, taken, strict=True)
        return messages

    async def acknowledge(self, *, leave: Collection[Message] = ()) -> None:
        returned, self._returned = self._returned, []
        with suppress(NatsError, OSError):  # The server delivers them again.
            for message, delivery in returned:
                if message not in leave:
                    await delivery.ack()

    async def pause(self) -> Sequence[Message]:
        if self._expected > 0:
            await wait_at_most(self._pulled, _SILENCE_S)
        return self._take(len(self._arrived))

    async def release(self) -> None:
        self._take(len(self._arrived))
        returned, inbox = self._returned, self._inbox
        self._returned, self._inbox, self._expected = [], None, 0
        with suppress(NatsError, OSError):  # The server takes them back after the consumer's `ack_wait`.
            if inbox is not None:
                await inbox.unsubscribe()
            for _, delivery in returned:
                await delivery.nak()

    async def close(self) -> None:
        await self.release()
        await self._subject.close()
