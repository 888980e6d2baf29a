"""The transport behind `coterie://`. It only sends: nodes take messages as runs, and not through kombu."""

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
"""The declarations in this process, by the name of their app, the latest last."""

_REPLIES = ".pidbox"
"""What the names of Celery's exchanges and queues for remote control end with."""


class _Channel(virtual.Channel):  # type: ignore[misc]
    _replies: ClassVar[dict[str, deque[dict[str, Any]]]] = {}
    """By queue. Celery sends a command over one connection, and collects its replies over another."""

    @property
    def _broker(self) -> Broker:
        """That of the app in the URL, as in `coterie://shop`, or else the one that was declared last."""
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
            if exchange.endswith(_REPLIES):
                self._broadcast(self.Message(message, channel=self))
            elif "task" in message["headers"]:
                options = self.connection.client.transport_options
                priority = self._get_message_priority(message, options.get("lowest_priority_first", False))
                for queue in self._queues_for(exchange, routing_key):
                    self._broker.publish(message_of(message, queue, priority), message["headers"])
            elif exchange != self._broker.celery.conf.event_exchange:  # Nobody can listen to events.
                raise Unsupported(f"coterie:// carries only tasks, and nothing else for {exchange!r}")
        except Unavailable as error:
            raise OperationalError(str(error)) from error  # That is what programs expect of a broker.

    def _queues_for(self, exchange: str, routing_key: str) -> list[str]:
        if not exchange:
            return [routing_key]
        for queue in self._broker.celery.amqp.queues.values():  # A worker of Celery would have bound them.
            queue(self).declare()
        if not (queues := sorted(self._lookup(exchange, routing_key))):
            raise InvalidArgument(f"no queue is bound to {routing_key!r} in the exchange {exchange!r}")
        return queues

    def _broadcast(self, message: kombu.Message) -> None:
        message.accept = {message.content_type}  # This very process has encoded it.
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
        if not queue.endswith(_REPLIES):
            raise Unsupported("Celery cannot purge coterie://", hint="use `coterie workflows cancel`")
        return len(self._replies.pop(queue, ()))


class Transport(virtual.Transport):  # type: ignore[misc]
    """What kombu makes of the URL `coterie://`."""

    Channel = _Channel
    driver_type = driver_name = "coterie"
    polling_interval: float = 0.05

    @property
    def default_connection_params(self) -> dict[str, object]:
        """Nothing. With a default host, kombu would warn that the URL has none."""
        return {}


TRANSPORT_ALIASES["coterie"] = f"{__name__}:Transport"
