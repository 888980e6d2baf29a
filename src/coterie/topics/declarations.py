"""How an app declares topics. The rest of the block is loaded with the first declaration."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from .. import topics
from ..runtime.declarations import Declarations

if TYPE_CHECKING:
    from .formats import Format
    from .subscription import Subscription
    from .topic import Topic

__all__ = ["TopicDeclarations"]

E = TypeVar("E")


class TopicDeclarations(Declarations):
    """The methods of an app that declare topics."""

    @property
    def topics(self) -> Mapping[str, Topic[Any]]:
        """The topics, by name."""
        return self.declared(topics.Topic)

    @property
    def subscriptions(self) -> Mapping[str, Subscription[Any]]:
        """The handlers of events, by group and topic: `shipping/orders`."""
        return self.declared(topics.Subscription)

    def topic(
        self,
        name: str,
        tp: type[E],
        *,
        key: Callable[[E], str] | None = None,
        partitions: int = 0,
        retention_s: float = 7 * 86400.0,
        at: str = "",
        format: Format | None = None,  # noqa: A002
    ) -> Topic[E]:
        """Declare a topic of events of type `tp`, which are kept for `retention_s`.

        Events with the same `key` are handled in the order in which they were published. Up to `partitions`
        nodes share the work of a group. That number cannot be changed later.

        With `at`, the topic belongs to programs that know nothing of Coterie: `kafka://host:9092/clicks`, or
        `nats://host:4222/shop.clicks`. Then its owner decides on partitions and retention, and events are
        JSON unless `format` says otherwise.
        """
        subscribe = partial(self.declare, "subscription")
        partitions = partitions or (1 if at else 16)
        topic = topics.Topic(
            name,
            tp,
            key=key,
            partitions=partitions,
            retention_s=retention_s,
            subscribe=subscribe,
            at=at,
            format=format,
        )
        return self.declare("topic", topic)
