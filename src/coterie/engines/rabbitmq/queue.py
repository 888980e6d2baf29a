"""`ExternalQueue` on AMQP 0-9-1: a quorum queue or classic queue that another program has declared."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from urllib.parse import quote

import aiormq
from aiormq import exceptions
from aiormq.abc import AbstractChannel, DeliveredMessage
from aiormq.connection import TransportFactory
lazy from yarl import URL

from coterie._core.concurrency.background import wait_at_most
from coterie._core.concurrency.forks import keep_transport_from_children
from coterie.engines.api import QueueMessage, SharedClients, Unroutable
from coterie.errors import (
    CoterieError,
    InvalidConfiguration,
    Outcome,
    Overloaded,
    PermissionDenied,
    ProtocolError,
    Unavailable,
)

from .config import RabbitConfig
from .messages import incoming, outgoing, shortened

_HEARTBEAT_S = 10
_PROBE_S = 5.0
_IDLE_PROBES = 6
"""A consumer reconnects after this many probes without a message, even if the broker still lists it."""
_CLOSE_S = 2.0
_MAX_CONFIRMED = 10_000
_CONSUMER = "coterie"


class _Connection(TransportFactory):
    """A connection with one channel. It connects when it is needed, to the first broker that answers."""

    def __init__(self, config: RabbitConfig) -> None:
        self.channel: AbstractChannel | None = None
        self.closed: bool = False
        self._config = config
        self._tls = config.tls_context()
        self._servers = deque(config.servers)
        self._connection: aiormq.Connection | None = None
        self._transport: asyncio.WriteTransport | None = None
        self._lock = asyncio.Lock()

    async def create(self, url: URL, **kwargs: object) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open the socket for aiormq, so that we can abort it and keep it from forked children."""
        reader, writer = await asyncio.open_connection(url.host, url.port, ssl=self._tls)
        self._transport = writer.transport
        keep_transport_from_children(writer.transport)
        return reader, writer

    async def open(self) -> AbstractChannel:
        """Return the channel, connecting first if necessary. All errors have the outcome `not_applied`."""
        async with self._lock:
            attempts = len(self._servers)
            while self.channel is None or self.channel.is_closed:
                await self.disconnect()
                if self.closed:
                    raise Unavailable(
                        f"the client of {self._config.server_name} is closed", outcome=Outcome.NOT_APPLIED
                    )
                attempts -= 1
                server = self._servers[0]
                self._servers.rotate(-1)
                try:
                    await self._connect(server)
                except Unavailable:
                    if attempts <= 0:
                        raise
            return self.channel

    async def _connect(self, server: str) -> None:
        config = self._config
        user = quote(config.user, safe="")
        password = quote(config.password, safe="")
        host = quote(config.virtual_host, safe="")
        url = f"amqp://{user}:{password}@{server}/{host}?heartbeat={_HEARTBEAT_S}&name=coterie"
        async with self.guarded(Outcome.NOT_APPLIED):
            self._connection = connection = aiormq.Connection(url, transport_factory=self)
            await connection.connect()
            self.channel = await connection.channel()

    @asynccontextmanager
    async def guarded(self, outcome: Outcome = Outcome.UNKNOWN) -> AsyncIterator[None]:
        """Limit the time of calls to aiormq, and translate their errors."""
        try:
            async with asyncio.timeout(self._config.answer_timeout_s):
                yield
        except (Exception, asyncio.CancelledError) as error:
            task = asyncio.current_task()
            if isinstance(error, asyncio.CancelledError) and (task is None or task.cancelling()):
                raise  # Otherwise aiormq has cancelled its own work, because the connection is lost.
            if isinstance(error, TimeoutError) and self._transport is not None:
                self._transport.abort()
            raise _translated(error, self._config, outcome) from error

    async def disconnect(self) -> None:
        """Close the connection. The broker takes back the messages that are not acknowledged."""
        connection = self._connection
        transport = self._transport
        self._connection = self._transport = self.channel = None
        try:
            if connection is not None:
                with suppress(Exception):
                    await connection.close(timeout=_CLOSE_S)
        finally:
            if transport is not None and not transport.is_closing():
                transport.abort()


def _translated(error: BaseException, config: RabbitConfig, outcome: Outcome) -> CoterieError:
    where = f"the queue {config.queue!r} of {config.server_name}"
    if not config.queue:
        where = f"the exchange {config.exchange!r} of {config.server_name}"
    if isinstance(error, exceptions.PublishError):
        hint = "check that the queue exists"
        return InvalidConfiguration(f"a message did not reach {where}", hint=hint, outcome=outcome)
    if isinstance(error, exceptions.DeliveryError):
        return Overloaded(f"{where} did not accept a message", hint="the queue may be full", outcome=outcome)
    text = str(error) or "no answer"
    if isinstance(error, exceptions.ChannelNotFoundEntity) and "NOT_FOUND - no " in text:
        return InvalidConfiguration(f"{where}: {text}", hint="its owner must declare it; Coterie does not")
    if isinstance(error, (exceptions.ProbableAuthenticationError, exceptions.ChannelAccessRefused)):
        return PermissionDenied(f"{where}: {text}")
    if isinstance(error, exceptions.InvalidFrameError) and "Connection.OpenOk" in text:
        return PermissionDenied(f"{where}: the user cannot open the virtual host {config.virtual_host!r}")
    return Unavailable(f"{where} cannot be reached: {text}", outcome=outcome)


class AmqpQueue:
    """Implements `ExternalQueue` for a RabbitMQ queue.

    Sending and receiving use separate connections, because a broker that is short of memory blocks every
    connection that publishes.
    """

    def __init__(self, config: RabbitConfig) -> None:
        self._config = config
        self._sender = _Connection(config)
        self._receiver = _Connection(config)
        self._confirmed: dict[str, None] = {}
        """The ids of the messages that the broker confirmed during a `send` that then failed.

        A retry skips these messages. Otherwise it would keep refilling a full queue with duplicates.
        """
        self._consuming = self._was_cancelled = False
        self._arrived: list[tuple[int, QueueMessage]] = []
        self._returned: list[tuple[int, QueueMessage]] = []
        """The messages that await `acknowledge`, with their delivery tags on the current channel."""
        self._channel: AbstractChannel | None = None
        self._changed = asyncio.Event()
        self._unreadable = ""
        self._idle_probes = 0

    async def check(self, *, receives: bool) -> None:
        config = self._config
        if receives and not config.queue:
            raise InvalidConfiguration(
                f"a subscription needs a queue, but the URL names only the exchange {config.exchange!r}",
                hint="add the name of a queue that is bound to the exchange",
            )
        channel = await self._sender.open()
        async with self._sender.guarded(Outcome.NOT_APPLIED):
            if receives or not config.exchange:
                await channel.queue_declare(config.queue, passive=True)
            else:
                await channel.exchange_declare(config.exchange, passive=True)

    async def send(self, messages: Sequence[QueueMessage]) -> None:
        channel = await self._sender.open()
        unroutable = []
        async with self._sender.guarded():
            sending = [self._publish(channel, each) for each in messages]
            for position, result in enumerate(await asyncio.gather(*sending, return_exceptions=True)):
                # Without an exchange, the queue itself is missing, which is not the fault of a message.
                if isinstance(result, exceptions.PublishError) and self._config.exchange:
                    unroutable.append(position)
                elif isinstance(result, BaseException):
                    raise result
        if unroutable:
            keys = sorted({repr(self._routing_key(messages[position])) for position in unroutable})
            error = Unroutable(
                f"the exchange {self._config.exchange!r} of {self._config.server_name} has no binding "
                f"for the routing key {' or '.join(keys)}"
            )
            error.positions = unroutable
            raise error
        for message in messages:
            self._confirmed.pop(message.id, None)

    def _routing_key(self, message: QueueMessage) -> str:
        if self._config.exchange and not self._config.key_header and message.record.key:
            return message.record.key
        return self._config.routing_key

    async def _publish(self, channel: AbstractChannel, message: QueueMessage) -> None:
        if message.id in self._confirmed:
            return
        await channel.basic_publish(
            message.record.value,
            exchange=self._config.exchange,
            routing_key=shortened(self._routing_key(message)),
            properties=outgoing(message, self._config.key_header),
            mandatory=True,
        )
        if message.id:
            self._confirmed[message.id] = None
            if len(self._confirmed) > _MAX_CONFIRMED:
                del self._confirmed[next(iter(self._confirmed))]

    async def receive(self, prefetch: int) -> Sequence[QueueMessage]:
        while True:
            self._changed.clear()
            if self._channel is not None and self._channel.is_closed:
                self._on_closed(self._channel.closing)
                await self.release()
                raise Unavailable(f"the connection to {self._config.server_name} was lost")
            if self._arrived:
                return self._take(prefetch)
            if not self._consuming:
                await self._consume(prefetch)
            await wait_at_most(self._changed, _PROBE_S)
            if not self._changed.is_set():
                await self._probe()

    async def _probe(self) -> None:
        """Reconnect if the consumer seems dead, because RabbitMQ 3.10 deletes quorum queues without notice.

        If the queue is declared again at once, the broker may even count a consumer that gets nothing.
        """
        if self._channel is not None:
            async with self._receiver.guarded():
                state = await self._channel.queue_declare(self._config.queue, passive=True)
            self._idle_probes += 1
            idle = self._idle_probes >= _IDLE_PROBES and not self._returned
            if not state.consumer_count or (idle and not self._arrived):
                await self.release()

    async def _consume(self, prefetch: int) -> None:
        if self._unreadable:
            # Each new attempt would count as a failed delivery of the good messages behind that one.
            raise ProtocolError(
                f"the queue {self._config.queue!r} has a message that cannot be read: {self._unreadable}",
                hint="ids and names of headers must be UTF-8: remove the message, then restart this node",
            )
        if self._was_cancelled:  # The old channel would get nothing from a new queue of the same name.
            self._was_cancelled = False
            await self.release()
        if self._channel is None:
            self._channel = await self._receiver.open()
            self._channel.closing.add_done_callback(self._on_closed)
            self._channel.on_consumer_cancel_callbacks.add(self._on_cancelled)
        async with self._receiver.guarded():
            await self._channel.basic_qos(prefetch_count=prefetch)
            self._consuming = True
            await self._channel.basic_consume(self._config.queue, self._on_delivery, consumer_tag=_CONSUMER)

    async def _on_delivery(self, delivery: DeliveredMessage) -> None:
        if delivery.channel is self._channel:
            message = incoming(
                delivery.body, delivery.header.properties, delivery.routing_key or "", self._config.key_header
            )
            self._arrived.append((delivery.delivery_tag or 0, message))
            self._idle_probes = 0
            self._changed.set()

    def _on_cancelled(self, _frame: object) -> None:
        """Record that the broker has cancelled the consumer, for instance because the queue was deleted."""
        self._consuming = False
        self._was_cancelled = True
        self._changed.set()

    def _on_closed(self, closing: asyncio.Future[object]) -> None:
        if not closing.cancelled() and isinstance(closing.exception(), exceptions.InvalidFrameError):
            self._unreadable = str(closing.exception())
        self._changed.set()

    def _take(self, limit: int) -> list[QueueMessage]:
        taken = self._arrived[:limit]
        self._arrived = self._arrived[limit:]
        self._returned += taken
        return [message for _, message in taken]

    async def acknowledge(self) -> None:
        returned = self._returned
        self._returned = []
        async with self._receiver.guarded():
            for tag, _ in returned:
                if self._channel is not None:
                    await self._channel.basic_ack(tag)

    async def pause(self) -> Sequence[QueueMessage]:
        if self._channel is not None and self._consuming:
            self._consuming = False
            async with self._receiver.guarded():
                await self._channel.basic_cancel(_CONSUMER)
        return self._take(len(self._arrived))

    async def release(self) -> None:
        channel = self._channel
        self._channel = None
        self._consuming = False
        self._arrived = []
        self._returned = []
        self._idle_probes = 0
        self._changed.set()
        try:
            if channel is not None:
                # The broker handles the last acknowledgements before it answers.
                with suppress(CoterieError):
                    async with self._receiver.guarded(), asyncio.timeout(_CLOSE_S):
                        await channel.close()
        finally:
            await self._receiver.disconnect()

    async def close(self) -> None:
        self._sender.closed = self._receiver.closed = True
        await self.release()
        await self._sender.disconnect()


def open_topic(url: str, *, settings: Mapping[str, object], clients: SharedClients) -> AmqpQueue:
    """Return the queue at `amqp://user:password@host:5672/virtual-host/queue`, without connecting yet."""
    if settings:
        raise InvalidConfiguration("settings= is only for Kafka", hint="RabbitMQ's options are in the URL")
    return AmqpQueue(RabbitConfig.from_url(url))
