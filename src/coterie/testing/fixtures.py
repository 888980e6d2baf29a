"""Fixtures for pytest."""

import inspect
from collections.abc import AsyncGenerator, Generator
from contextlib import ExitStack
from contextvars import Context
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from coterie._core.concurrency.threads import run_in_own_thread
from coterie._core.node import App
from coterie.errors import InvalidConfiguration

from .cluster import Cluster


def cluster_fixture(app: App, /, *others: App, nodes: int = 1, anyio: bool = False, **options: Any) -> Any:
    """Return a pytest fixture that runs a new, empty `Cluster` of `app` for each test.

        cluster = cluster_fixture(app)               # in conftest.py

        async def test_sells(cluster: Cluster) -> None:
            await shop.buy(order)                    # the app's handles work here

        def test_view(cluster) -> None:
            shop.sync.buy(order)
            cluster.run_until_idle()

    For a plain `def` test, the nodes run in the background, and the cluster's methods block.

    Args:
        app: The app to run.
        *others: Further apps.
        nodes: How many nodes each app has.
        anyio: Whether `async` tests use anyio's plugin instead of pytest-asyncio.
        **options: Passed to `Cluster`.
    """

    def in_the_background(request: Any) -> Generator[Any]:
        if inspect.iscoroutinefunction(request.function):
            raise InvalidConfiguration("an `async` test needs pytest-asyncio, or cluster_fixture(anyio=True)")
        with Cluster(app, *others, nodes=nodes, **options).sync as running:
            yield running

    async def cluster(request: Any) -> AsyncGenerator[Any]:
        new = Cluster(app, *others, nodes=nodes, **options)
        if inspect.iscoroutinefunction(request.function):
            async with new:
                yield new
        else:  # This event loop does not run during a plain test, so the cluster needs its own.
            stack = ExitStack()
            context = Context()
            yield await run_in_own_thread(context.run, stack.enter_context, new.sync)
            await run_in_own_thread(context.run, stack.close)

    if not anyio and find_spec("pytest_asyncio"):
        return import_module("pytest_asyncio").fixture(cluster)
    return import_module("pytest").fixture(cluster if anyio else in_the_background)
