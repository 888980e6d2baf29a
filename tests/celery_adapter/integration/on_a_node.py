"""A pytest plugin that makes Coterie the broker of Celery's own integration tests.

The tests start their own worker. The variable SHARD, such as "2/8", chooses a part of them.
"""

import os
from functools import partial

import pytest
import redis
from celery.contrib.testing.worker import test_worker_starting as worker_starting

from coterie import App
from coterie.celery import CeleryWorker


def declare_worker(sender: object, **_: object) -> None:
    CeleryWorker(App("suite"), sender)


worker_starting.connect(declare_worker)

# Some tests wait for longer than the default timeout of newer versions of redis-py.
vars(redis)["StrictRedis"] = partial(redis.Redis, socket_timeout=None)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    number, shards = map(int, os.environ["SHARD"].split("/"))
    items[:] = items[number::shards]
