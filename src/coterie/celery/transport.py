"""The kombu transport for `coterie://`. It only sends tasks: nodes receive them as runs, not via kombu."""

from __future__ import annotations

from collections import deque
from typing import Any, ClassVar

import kombu
from kombu.exceptions import OperationalError
from kombu.serialization import dumps, registry
from kombu.transport import TRANSPORT_ALIASES, virtual

from coterie.errors import InvalidArgument, InvalidConfiguration, Unavailable, Unsupported

from .broker import Broker
from .control import check_supported
from .messages import message_of

__all__ = ["BROKERS", "Transport"]

BROKERS: dict[str, Broker] = {}
"""The `CeleryWorker` declarations in this process, by app name, with the most recent last."""

_CONTROL_SUFFIX = ".pidbox"
"""The suffix of the names of Celery's remote control exchanges and queues."""


class _Channel(virtual.Channel):  # type: ignore[misc]
    _replies: ClassVar[dict[str, deque[dict[str, Any]]]] = {}
    """Replies to control commands, by queue.

    All channels share them, because Celery sends a command on one connection and collects the replies on
    another.
    """

    def __init__(self, connection: Transport, **options: object) -> None:
        super().__init__(connection, **options)
        self._declared_queues: set[str] = set()

    @property
    def _broker(self) -> Broker:
        """The broker of the app that the URL names (`coterie://shop`), or else the last one declared."""
        if not BROKERS:
            raise InvalidConfiguration(
                "the broker is coterie://, but this process has declared no CeleryWorker",
                hint="import the module with CeleryWorker(app, celery_app). In Django, set CELERY_BROKER_URL "
                "or COTERIE_CELERY in the settings that this process loads",
            )
        return BROKERS.get(self.connection.client.hostname) or [*BROKERS.values()][-1]

    def basic_publish(self, message: dict[str, Any], exchange: str, routing_key: str, **_: Any) -> None:
        self._inplace_augment_message(message, exchange, routing_key)
        try:
            if exchange.endswith(_CONTROL_SUFFIX):
                self._broadcast(self.Message(message, channel=self))
            elif "task" in message["headers"]:
                options = self.connection.client.transport_options
                priority = self._get_message_priority(message, options.get("lowest_priority_first", False))
                for queue in self._queues_for(exchange, routing_key):
                    self._broker.publish(message_of(message, queue, priority), message["headers"])
            # Celery events are dropped, since nothing can consume them.
            elif exchange != self._broker.celery.conf.event_exchange:
                raise Unsupported(f"coterie:// carries only tasks, and nothing else for {exchange!r}")
        except Unavailable as error:
            # Applications expect this error from an unreachable broker.
            raise OperationalError(str(error)) from error

    def _queues_for(self, exchange: str, routing_key: str) -> list[str]:
        if not exchange:
            return [routing_key]
        # Bind the queues to their exchanges, as a Celery worker would have done.
        for queue in self._broker.celery.amqp.queues.values():
            if queue.name not in self._declared_queues:
                queue(self).declare()
                self._declared_queues.add(queue.name)
        if not (queues := sorted(self._lookup(exchange, routing_key))):
            raise InvalidArgument(f"no queue is bound to {routing_key!r} in the exchange {exchange!r}")
        return queues

    def _broadcast(self, message: kombu.Message) -> None:
        # This is safe, because this same process encoded the message.
        message.accept = {message.content_type}
        command = message.decode()
        check_supported(command["method"])
        replies = self._broker.control(command)
        if to := command.get("reply_to"):
            waiting = self._replies.setdefault(f"{to['routing_key']}.{to['exchange']}", deque())
            for reply in replies:
                content_type, encoding, body = dumps(reply, registry.type_to_name[message.content_type])
                sent = self.prepare_message(body, None, content_type, encoding, {"ticket": command["ticket"]})
                self._inplace_augment_message(sent, to["exchange"], to["routing_key"])
                waiting.append(sent)

    def basic_consume(self, queue: str, *args: Any, **options: Any) -> None:
        if ".reply." not in queue:
            raise Unsupported("`celery worker` cannot take tasks from coterie://", hint="use `coterie run`")
        super().basic_consume(queue, *args, **options)

    def _get(self, queue: str, timeout: float | None = None) -> dict[str, Any]:
        if not self._replies.get(queue):
            raise virtual.Empty
        return self._replies[queue].popleft()

    def _purge(self, queue: str) -> int:
        if not queue.endswith(_CONTROL_SUFFIX):
            raise Unsupported("Celery cannot purge coterie://", hint="use `coterie workflows cancel`")
        return len(self._replies.pop(queue, ()))


class Transport(virtual.Transport):  # type: ignore[misc]
    """The transport that kombu uses for the URL `coterie://`."""

    Channel = _Channel
    driver_type = driver_name = "coterie"
    polling_interval: float = 0.05

    @property
    def default_connection_params(self) -> dict[str, object]:
        """No defaults. If there were a default host, kombu would warn that the URL has no host."""
        return {}


TRANSPORT_ALIASES["coterie"] = f"{__name__}:Transport"
