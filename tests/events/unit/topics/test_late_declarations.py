"""A running node would never learn of a new declaration, so that is refused."""

import operator

import pytest

from coterie import App
from coterie.errors import InvalidConfiguration
from coterie.events import Join, Latest, Subscription, Topic, View
from coterie.testing import Cluster


async def test_topics_subscriptions_views_and_joins_are_refused_while_a_node_runs() -> None:
    app = App("shop")
    orders, totals = Topic(app, "orders", int, key=str, partitions=1), app.map("totals", int)

    async def handle(order: int) -> None: ...

    async with Cluster(app, nodes=1):
        with pytest.raises(InvalidConfiguration, match="too late"):
            Topic(app, "alerts", str)
        with pytest.raises(InvalidConfiguration, match="too late"):
            orders.subscribe(group="mail")(handle)
        with pytest.raises(InvalidConfiguration, match="too late"):
            View(app, orders, into=totals, fold=operator.add, initial=0)
        with pytest.raises(InvalidConfiguration, match="too late"):
            Join(app, "pairs", orders, orders, window=Latest(), then=lambda *_: None)
    assert ([*app.declared(Topic)], app.declared(Subscription), app.declared(View)) == (["orders"], {}, {})
