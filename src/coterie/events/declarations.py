"""The constructors with which an application declares topics, views and joins."""

from collections.abc import Awaitable, Callable, Mapping
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, TypeForm, cast

from coterie import App, StrongMap, Transaction
from coterie._core.concurrency.synchronous.blocking import Synchronous
from coterie._core.maps.staged import StagedForms
from coterie._core.ranges import in_seconds
from coterie.access import Who, permissions_of
from coterie.errors import InvalidConfiguration

from . import sync_types
from .block import TopicBlock
from .formats.base import Format
from .topic import BaseTopic, Subscription, TopicDestination, Topics
from .views import (
    BaseView,
    Hopping,
    Latest,
    SessionWindow,
    Sliding,
    Tumbling,
    Views,
    ViewSource,
    fold_over,
    join_over,
)
from .views.operators import Operator


class Topic[E](BaseTopic[E], Synchronous):
    """A topic of events of type `tp`, which are retained for `retention_s` seconds.

    Args:
        app: The app that declares it.
        name: The name of the topic, unique in the app.
        tp: The type of the events, or a union of types.
        key: Returns an event's key. Events with the same key are handled in the order in which they were
            published.
        partitions: How many nodes can share the work of a consumer group; by default 16. A later version of
            the application may increase it.
        retention_s: For how many seconds events are kept; by default a week.
        at: The URL of an external topic, which belongs to programs that do not use Coterie:
            `kafka://host:9092/clicks` or `amqp://host:5672/clicks`. Its owner controls its partitions and
            retention.
        format: How events are encoded. An external topic uses JSON by default.
        settings: Passed to librdkafka, for example `{"compression.type": "zstd"}`. Those that would break a
            guarantee are refused.
        publish: Who may publish to the topic.
        subscribe: Who may `read` the topic, or follow it over HTTP.
        wait_for_groups: Whether an event is retained until every declared group has handled it. With False,
            a group that falls more than `retention_s` behind loses events. Kafka waits for no group.
    """

    def __init__(
        self,
        app: App,
        name: str,
        tp: TypeForm[E],
        *,
        key: Callable[[E], str] | None = None,
        partitions: int = 0,
        retention_s: float | timedelta = 7 * 86400.0,
        at: str = "",
        format: Format | None = None,  # noqa: A002
        settings: Mapping[str, object] | None = None,
        publish: Who | None = None,
        subscribe: Who | None = None,
        wait_for_groups: bool = True,
    ) -> None:
        retention_s = in_seconds(retention_s)
        app.use(TopicBlock)
        if not partitions:
            partitions = 1 if at else 16
        super().__init__(
            name,
            cast("type[E]", tp),
            key=key,
            partitions=partitions,
            retention_s=retention_s,
            at=at,
            format=format,
            settings=settings,
            payload_hook=app._payload_hook,
            wait_for_groups=wait_for_groups,
        )
        self._declare = partial(_subscribe, app)
        app._presence.adopt(
            self
        )  # This must come first, because the dead-letter topic is a copy of this one.
        for other in app.state(Topics).values():
            if other.dead_letters.name == name or other.name == self.dead_letters.name:
                raise InvalidConfiguration(
                    f"{other!r} and {self!r} conflict: one has the name of the other's dead-letter topic",
                    hint="use the topic's attribute dead_letters, or choose another name",
                )
        app.state(Topics)[name] = app.declare("topic", self, Topic)
        self._destination = TopicDestination(self)
        self._destination.register(app)
        app.state(StagedForms)[self.publish] = self._staged_publish
        app.state(StagedForms)[self.publish_many] = self._staged_publish_many
        permissions_of(app).restrict("publish", name, publish)
        permissions_of(app).restrict("subscribe", name, subscribe)

    if TYPE_CHECKING:

        @property
        def sync(self) -> sync_types.BlockingTopic[E]:
            """The same object for code that is not `async`. Its methods block."""
            ...


class View(BaseView):
    """Aggregates the events of each key with `fold`, and stores the result in the map `into`.

    Each event is counted exactly once. An event that arrives too late, or that makes one of the functions
    raise, becomes a dead letter.

    Args:
        app: The app that declares it.
        topic: The topic to read.
        into: The map that holds the result for each key.
        fold: Returns the new value, given the old one and an event.
        initial: The value before the first event.
        key: Returns an event's key. By default, the topic's key.
        window: Limits the aggregation to periods of event time.
        at: Returns an event's time. By default, the time of publishing.
        then: Called as `then(txn, key, value)`, and commits together with each new value. With any window
            except `Sliding`, it runs once, when the window closes.
        version: Increase it whenever the computation changes. The nodes then rebuild the view from the topic,
            and replace the map's values once they have caught up.
        partial_rebuild: Whether to rebuild even if retention has deleted events that the results depend on.
            Otherwise the nodes then refuse to start.

    Raises:
        InvalidConfiguration: There is no key, or the map already has a view.
        InvalidArgument: `initial` is not of the map's type.
    """

    def __init__[E, V](
        self,
        app: App,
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
    ) -> None:
        app.use(TopicBlock)
        sources = [ViewSource(topic, key, at)]
        operator = fold_over(window)(sources, into, fold, into._encode_plain(initial), then, window)
        self._declare(app, into.name, operator, into, version, partial_rebuild=partial_rebuild)

    def _declare(
        self,
        app: App,
        name: str,
        operator: Operator,
        into: StrongMap[Any] | None,
        version: int,
        *,
        partial_rebuild: bool,
    ) -> None:
        super().__init__(
            name, operator, into, version, partial_rebuild=partial_rebuild, payload_hook=app._payload_hook
        )
        app.state(Views)[name] = app.declare("view", self, View)
        for subscription in self._subscriptions:
            app.declare("subscription", subscription)


class Join(View):
    """Joins two topics by key, and calls `then(txn, left, right)` for each matching pair of events.

    The writes and publishes of both callbacks happen exactly once. Errors work as for `View`.

    Args:
        app: The app that declares it.
        name: The name of the join, unique in the app.
        left: The first topic.
        right: The second topic.
        window: With `Sliding`, two events match if they have the same key and are less than the window apart.
            With `Latest()`, `right` is treated as a table: each left event is paired with the latest right
            event of its key, as of the left event's time. The right event `None` deletes a key.
        then: Called for each pair.
        unmatched: Called as `unmatched(txn, left)` for each left event whose window closes without a match.
        left_key: Returns the key of a left event. By default, the topic's key.
        right_key: The same for a right event.
        left_at: Returns the time of a left event. By default, the time of publishing.
        right_at: The same for a right event.
        version: Increase it whenever the computation changes, as for `View`.
        partial_rebuild: Whether to rebuild even if retention has deleted events that the results depend on.
            Otherwise the nodes then refuse to start.
    """

    def __init__[E, F](
        self,
        app: App,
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
    ) -> None:
        app.use(TopicBlock)
        sources = [ViewSource(left, left_key, left_at), ViewSource(right, right_key, right_at)]
        operator = join_over(window)(sources, window, then, unmatched)
        self._declare(app, name, operator, None, version, partial_rebuild=partial_rebuild)


def _subscribe(app: App, subscription: Subscription[Any]) -> None:
    app._errors.check_retried(subscription.retry.only)
    app.use(TopicBlock)
    app.declare("subscription", subscription)
