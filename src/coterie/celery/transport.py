"""The kombu transport for `coterie://`. It carries tasks, remote control and events, and nothing else."""

import threading
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property, partial
from typing import Any, ClassVar, NoReturn
from urllib.parse import urlsplit

from kombu.exceptions import OperationalError
from kombu.transport import virtual
from kombu.utils import json

from coterie._core.ports.context import current
from coterie._core.ranges import DAY_S
from coterie._core.system.clock import SystemClock
from coterie.errors import CoterieError, InvalidArgument, Unavailable, Unsupported

from .arguments import describe_call
from .bootstep import Callback, CoterieNode
from .broker import Broker, find_broker
from .control import AddressedCommand, broadcast, count_queued, purge
from .events import EventBus, Subscription
from .messages import CeleryMessage, message_of, queue_name
from .tracing import Reporter

_CONTROL_SUFFIX = ".pidbox"
"""The suffix of the names of Celery's remote control exchanges and queues."""
_MIN_TIMEOUT_S = 1.0
_UNCONFIRMED = "coterie_unconfirmed"


@contextmanager
def _with_kombus_errors() -> Generator[None]:
    """Raise the error that applications expect from an unreachable broker."""
    try:
        yield
    except Unavailable as error:
        raise OperationalError(str(error)) from error


class _DeclaredQueue:
    """A queue's name and size, as `queue_declare` returns them.

    The size is computed lazily, because every sender declares its queue and few need the size.
    """

    consumer_count = 0

    def __init__(self, queue: str, count: Callable[[], int]) -> None:
        self.queue = queue
        self._count = count

    @cached_property
    def message_count(self) -> int:
        return self._count()

    def __getitem__(self, index: int) -> object:
        return getattr(self, ("queue", "message_count", "consumer_count")[index])


async def _publish_event(content: str) -> None:
    current().bindings[EventBus].publish(content)


async def _subscribe() -> Subscription:
    return await current().bindings[EventBus].subscribe()


class _Channel(virtual.Channel):  # type: ignore[misc]
    _replies: ClassVar[dict[str, deque[bytes]]] = {}
    """Replies to commands, by queue. Celery sends a command on one connection, and reads on another."""

    def __init__(self, connection: Transport, **options: object) -> None:
        super().__init__(connection, **options)
        self._declared_queues: set[str] = set()
        self._on_cancel: dict[str, Callable[[], object]] = {}

    @property
    def _broker(self) -> Broker:
        return find_broker(urlsplit(self.connection.client.hostname or "").netloc)

    # Publishing.

    def basic_publish(self, message: dict[str, Any], exchange: str, routing_key: str, **_: object) -> None:
        self._inplace_augment_message(message, exchange, routing_key)
        node = CoterieNode.current()
        with _with_kombus_errors():
            if "task" in message["headers"]:
                self._publish_task(message, exchange, routing_key)
            elif exchange == self._broker.celery.conf.event_exchange:
                self._publish_event(json.dumps(message))
            elif not exchange.endswith(_CONTROL_SUFFIX):
                raise Unsupported(
                    f"coterie:// carries only Celery's own messages, not those for the exchange {exchange!r}"
                )
            elif "ticket" not in message["headers"]:
                self._publish_command(message)
            elif node is not None:
                node.reply(message["headers"]["ticket"], json.dumps(message))

    def _publish_task(self, message: dict[str, Any], exchange: str, routing_key: str) -> None:
        # After a `ConnectionError`, kombu follows the `retry_policy` with the same properties. The runs have
        # to keep their ids, because the failed attempt may have committed.
        unconfirmed: list[CeleryMessage] = message["properties"].pop(_UNCONFIRMED, [])
        copies = unconfirmed or self._copies_of(message, exchange, routing_key)
        try:
            for copy in copies:
                self._broker.publish(copy, message["headers"], is_repeated=bool(unconfirmed))
        except Unavailable as error:
            message["properties"][_UNCONFIRMED] = copies
            raise ConnectionError(str(error)) from error

    def _copies_of(self, message: dict[str, Any], exchange: str, routing_key: str) -> list[CeleryMessage]:
        """Return a message for each queue that a task is routed to."""
        options = self.connection.client.transport_options
        priority = self._get_message_priority(message, options.get("lowest_priority_first", False))
        arguments, in_chord = describe_call(self._broker.celery, message["headers"])
        queues = self._queues_for(exchange, routing_key)
        return [message_of(message, queue, priority, arguments, is_in_chord=in_chord) for queue in queues]

    def _queues_for(self, exchange: str, routing_key: str) -> list[str]:
        if not exchange:
            return [routing_key]
        # Bind the queues to their exchanges, as a worker would have done in a broker.
        for queue in list(self._broker.celery.amqp.queues.values()):
            if queue.name not in self._declared_queues:
                queue(self).declare()
                self._declared_queues.add(queue.name)
        queues = sorted(self._lookup(exchange, routing_key))
        if not queues:
            raise InvalidArgument(f"no queue is bound to {routing_key!r} in the exchange {exchange!r}")
        return queues

    def _publish_event(self, content: str) -> None:
        if Reporter.current is not None:
            Reporter.current.send_event(content)
            return
        with suppress(CoterieError):  # The task has been sent, so its event must not fail `.delay()`.
            self._broker.call(_publish_event, content)

    def _publish_command(self, message: dict[str, Any]) -> None:
        """Send a command, and wait for the replies."""
        broker = self._broker
        payloads = broker.app._payload_hook
        # Any format is safe to decode, because this same process has encoded the message.
        body = self.Message(message, channel=self, accept={message["content-type"]}).decode()
        timeout_s = _MIN_TIMEOUT_S
        if message["headers"].get("expires"):
            timeout_s = max(timeout_s, message["headers"]["expires"] - SystemClock().time())
        command = AddressedCommand(
            content=payloads.encode(json.dumps(message).encode()),
            timeout_s=timeout_s,
            id=body.get("ticket"),
            destination=list(body.get("destination") or ()),
            pattern=body.get("pattern"),
            matcher=body.get("matcher"),
        )
        broker.call(broker.revocations.add, body)
        replies = broker.call(broadcast, command)
        if "reply_to" in body:
            queue = "{routing_key}.{exchange}".format_map(body["reply_to"])
            self._replies[queue] = deque(map(payloads.decode, replies))

    # Consuming.

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[object], object], consumer_tag: str, **_: object
    ) -> None:
        def deliver(message: dict[str, Any]) -> None:
            callback(self.Message(message, channel=self))

        node = CoterieNode.current()
        if queue in self._replies:
            self.connection.receive = partial(_deliver_reply, self._replies.pop(queue), deliver)
        elif self._is_for_events(queue):
            monitor = _Monitor(self._broker, partial(self._deliver_event, queue, deliver))
            self.connection.receive = monitor.receive
            self._on_cancel[consumer_tag] = monitor.close
        elif node is not None and queue.endswith(_CONTROL_SUFFIX):
            node.on_command = deliver
        elif node is not None and queue in self._broker.celery.amqp.queues:
            node.consume(queue, deliver)
            self._on_cancel[consumer_tag] = partial(node.cancel, queue)
        else:
            raise Unsupported(
                f"the queue {queue!r} cannot be consumed here",
                hint="coterie:// delivers only tasks, and only to the workers of the declared Celery app",
            )

    def _is_for_events(self, queue: str) -> bool:
        exchange = self._broker.celery.conf.event_exchange
        return any(binding.exchange == exchange for binding in self.state.queue_bindings(queue))

    def _deliver_event(self, queue: str, deliver: Callback, message: dict[str, Any]) -> None:
        address = message["properties"]["delivery_info"]
        if queue in self._lookup(address["exchange"], address["routing_key"]):
            deliver(message)

    def basic_cancel(self, consumer_tag: str) -> None:
        if consumer_tag in self._on_cancel:
            self._on_cancel.pop(consumer_tag)()

    def close(self) -> None:
        for consumer_tag in list(self._on_cancel):
            self.basic_cancel(consumer_tag)
        super().close()

    def basic_ack(self, *_: object, **__: object) -> None:
        """Do nothing. A run ends with the outcome of its task: see `requests.py`."""

    basic_reject = basic_ack

    # Queues.

    def queue_declare(self, queue: str = "", *_: object, **__: object) -> _DeclaredQueue:
        return _DeclaredQueue(queue, partial(self._size, queue))

    def _size(self, queue: str) -> int:
        return self._call_for_queue(count_queued, queue)

    def _purge(self, queue: str) -> int:
        return self._call_for_queue(purge, queue)

    def _call_for_queue(self, function: Callable[[str], Coroutine[Any, Any, int]], queue: str) -> int:
        if queue.endswith(_CONTROL_SUFFIX):
            return 0
        broker = self._broker
        if broker.is_transactional:
            broker.load_tasks()  # Only the messages of declared tasks can be moved out of an outbox.
        with _with_kombus_errors():
            return broker.call(function, queue_name(queue))

    def after_reply_message_received(self, queue: str) -> None:
        for binding in list(self.state.queue_bindings(queue)):
            self.queue_unbind(queue, binding.exchange, binding.routing_key)
        self.queue_delete(queue)

    def _get(self, queue: str, timeout: float | None = None) -> NoReturn:
        raise Unsupported(f"only a worker can take messages from {queue!r}", hint="list the runs instead")


def _deliver_reply(replies: deque[bytes], deliver: Callback, _timeout_s: float | None) -> bool:
    if not replies:
        return False  # Publishing the command has already waited for all replies.
    deliver(json.loads(replies.popleft()))
    return True


class _Monitor:
    """Receives Celery's events for a monitor such as Flower, and passes them to a kombu callback."""

    def __init__(self, broker: Broker, deliver: Callback) -> None:
        self._broker = broker
        self._deliver = deliver
        self._unread: deque[bytes] = deque()
        self._resources = ExitStack()
        with _with_kombus_errors():
            self._subscription = broker.call(_subscribe)
        self._resources.enter_context(broker.app._presence.use())  # A fork must not close the connection.

    def receive(self, timeout_s: float | None) -> bool:
        if not self._unread:
            wait_s: float = DAY_S
            if timeout_s is not None:
                wait_s = timeout_s
            self._unread.extend(self._broker.call(self._subscription.read, wait_s))
        if not self._unread:
            return False
        self._deliver(json.loads(self._unread.popleft()))
        return True

    def close(self) -> None:
        with self._resources:
            self._broker.call(self._subscription.close)


class Transport(virtual.Transport):  # type: ignore[misc]
    """The transport that kombu uses for the URLs `coterie://` and `coterie+<engine>://`."""

    Channel: type[object] = _Channel
    driver_type = "coterie"
    driver_name = "coterie"
    can_parse_url = True
    connection_errors: tuple[type[Exception], ...] = (ConnectionError,)
    recoverable_connection_errors: tuple[type[Exception], ...] = connection_errors
    implements: object = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )

    def __init__(self, client: object, **options: object) -> None:
        super().__init__(client, **options)
        self.receive: Callable[[float | None], bool] = threading.Event().wait
        """Delivers one message within a timeout, or returns False. The connection's consumer sets this."""

    @property
    def default_connection_params(self) -> dict[str, object]:
        """No defaults. If there were a default host, kombu would warn that the URL has no host."""
        return {}

    def drain_events(self, _connection: object, timeout: float | None = None) -> None:
        if not self.receive(timeout):
            raise TimeoutError
