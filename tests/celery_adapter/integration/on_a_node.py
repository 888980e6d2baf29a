"""A pytest plugin that gives Celery's own integration tests a node in place of their worker.

The node runs tasks on threads of the tests' process, because some tests look at its logs and signals. The
variable SHARD, such as "2/8", chooses a part of the tests.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import Context
from functools import partial
from typing import Any

import pytest
import redis
from celery.contrib.testing import worker

from coterie import App
from coterie.celery import CeleryWorker
from coterie.testing import Cluster


@contextmanager
def start_node(celery: Any, **_: object) -> Iterator[None]:
    app = App("suite")
    celery.conf.worker_pool = "threads"
    logging.getLogger("celery").setLevel(logging.INFO)
    # The tests of revocation and expiry assume that four sleeping tasks fill the pool.
    app.queue("celery", concurrency=4)
    CeleryWorker(app, celery)
    context, cluster = Context(), Cluster(app, nodes=1, lease_s=60, workers=0).sync
    context.run(cluster.__enter__)
    try:
        yield
    finally:
        context.run(cluster.__exit__, None, None, None)


# Some tests wait for longer than the default timeout of newer versions of redis-py.
vars(redis)["StrictRedis"] = partial(redis.Redis, socket_timeout=None)
if os.environ["TEST_BROKER"] == "coterie://":
    worker.start_worker = start_node


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    number, shards = map(int, os.environ["SHARD"].split("/"))
    items[:] = items[number::shards]
