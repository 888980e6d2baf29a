"""How an app declares topics."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from datetime import datetime
from functools import partial
from typing import Any, TypeVar

from coterie.errors import InvalidConfiguration
from coterie._core.kernel.declarations import Declarations
from coterie.access.rules import Who
from coterie._core.state.strong import StrongMap, Transaction
from .formats import Format
from .topic import Subscription, Topic
from .views import Hopping, Latest, SessionWindow, Sliding, Source, Tumbling, View, fold_over, join_over
from .views.operators import Operator

__all__ = ["TopicDeclarations"]

E = TypeVar("E")
F = TypeVar("F")
V = TypeVar("V")


class TopicDeclarations(Declarations):
    """The methods of an app that declare topics."""

    @property
    def topics(self) -> Mapping[str, Topic[Any]]:
        """The topics, by name."""
        return self.declared(Topic)

    @property
    def subscriptions(self) -> Mapping[str, Subscription[Any]]:
        """The handlers of events, by group and topic: `shipping/orders`."""
        return self.declared(Subscription)

    @property
    def views(self) -> Mapping[str, View]:
        """The views and joins, by name. A view has the name of its map."""
        return self.declared(View)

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
        publish: Who | None = None,
        subscribe: Who | None = None,
        wait_for_groups: bool = False,
    ) -> Topic[E]:
        """Declare a topic of events of type `tp`, which are kept for `retention_s`.

        Events with the same `key` are handled in the order in which they were published. Up to `partitions`
        nodes share the work of a group. A later version of the program may raise that number.
        With `wait_for_groups`, an event is kept for longer if a group has yet to handle it.

        With `at`, the topic belongs to programs that know nothing of Coterie: `kafka://host:9092/clicks`, or
        `amqp://host:5672/clicks`. Then its owner decides on partitions and retention, and events are
        JSON unless `format` says otherwise.

        `publish` says who may publish. `subscribe` says who may `read` it, or follow it over HTTP.
        """
        partitions = partitions or (1 if at else 16)
        topic = Topic(
            name,
            tp,
            key=key,
            partitions=partitions,
            retention_s=retention_s,
            subscribe=partial(self.declare, "subscription"),
            at=at,
            format=format,
            payload_hook=self.payload_hook,
            wait_for_groups=wait_for_groups,
        )
        for other in self.topics.values():
            if other.dead_letters.name == name or other.name == topic.dead_letters.name:
                raise InvalidConfiguration(
                    f"one of {other!r} and {topic!r} has the name of the other's dead letters",
                    hint="use the topic's attribute dead_letters, or choose another name",
                )
        self.restrict("publish", name, publish)
        self.restrict("subscribe", name, subscribe)
        self.features.add("topics")
        return self.declare("topic", topic)

    def view(
        self,
        topic: Topic[E],
        *,
        into: StrongMap[V],
        fold: Callable[[V, E], V],
        initial: V,
        key: Callable[[E], str] | None = None,
        window: Tumbling | Hopping | Sliding | SessionWindow | None = None,
        at: Callable[[E], datetime] | None = None,
        then: Callable[[Transaction, str, V], Awaitable[None] | None] | None = None,
        version: int = 1,
        partial_rebuild: bool = False,
    ) -> View:
        """Keep the `fold` of each key's events in the map `into`. Each event counts exactly once.

        `key` defaults to the topic's key. A `window` goes by the time that `at` returns, or else by the time
        of publishing. `then(txn, key, value)` commits together with each new value; with a window that is not
        `Sliding`, once when that closes. What is late, or makes a function raise, becomes a dead letter.

        Raise `version` whenever the computation changes. The nodes then rebuild the view from the topic, and
        replace the map's values once they have caught up. If retention has deleted events that the results
        depend on, they refuse to start, unless `partial_rebuild` allows that.

        Raises `InvalidConfiguration` if there is no key, or if the map already has a view, and
        `InvalidArgument` if `initial` is not of the map's type.
        """
        sources = [Source(topic, key, at)]
        operator = fold_over(window)(sources, into, fold, into.encode_plain(initial), then, window)
        return self._declare_view(into.name, operator, into, version, partial_rebuild=partial_rebuild)

    def join(
        self,
        name: str,
        left: Topic[E],
        right: Topic[F],
        *,
        window: Sliding | Latest,
        then: Callable[[Transaction, E, F], Awaitable[None] | None],
        unmatched: Callable[[Transaction, E], Awaitable[None] | None] | None = None,
        left_key: Callable[[E], str] | None = None,
        right_key: Callable[[F], str] | None = None,
        left_at: Callable[[E], datetime] | None = None,
        right_at: Callable[[F], datetime] | None = None,
        version: int = 1,
        partial_rebuild: bool = False,
    ) -> View:
        """Call `then(txn, left, right)` for any two events with the same key less than a `window` apart.

        With `Latest()`, `right` is a table: each left event is paired with the latest right one of its key,
        as of its own time. The right event `None` deletes a key.

        `unmatched(txn, left)` gets each left event whose window closes without a partner. What both write and
        publish happens exactly once. Keys, times, versions and errors are as for `view`.
        """
        sources = [Source(left, left_key, left_at), Source(right, right_key, right_at)]
        operator = join_over(window)(sources, window, then, unmatched)
        return self._declare_view(name, operator, None, version, partial_rebuild=partial_rebuild)

    def _declare_view(
        self,
        name: str,
        operator: Operator,
        into: StrongMap[Any] | None,
        version: int,
        *,
        partial_rebuild: bool,
    ) -> View:
        view = View(
            name, operator, into, version, partial_rebuild=partial_rebuild, payload_hook=self.payload_hook
        )
        self.declare("view", view)
        for subscription in view.subscriptions:
            self.declare("subscription", subscription)
        return view
