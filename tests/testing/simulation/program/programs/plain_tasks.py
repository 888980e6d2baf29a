"""A synchronous program: a plain workload, plain tasks, one of them in a worker process, and plain promises.

With `PLAIN_BUG=handle`, the worker uses a handle, which a real one cannot. With `start`, no node can start.
"""

import os
import random
import time
import uuid
from collections.abc import Iterator

import coterie
from coterie.errors import InvalidConfiguration
from coterie.testing import Simulation

app = coterie.App("photos")
resized, total = app.map("resized", int), app.map("total", int)


@app.lifespan
def album() -> Iterator[None]:
    if os.environ.get("PLAIN_BUG") == "start":
        raise InvalidConfiguration("the album is missing")
    yield


@app.task(process=True)
def shrink(size: int) -> int:
    time.sleep(0.3)
    if os.environ.get("PLAIN_BUG") == "handle":
        total.sync.get("all")
    return size // 2


@app.task
def store(name: str, size: int) -> None:
    with app.sync.lock("album"):
        total.sync.update("all", lambda before: before + size, default=0)
        resized.sync.put(name, size)


@Simulation(app).workload(clients=2)
def photographer() -> None:
    store.sync.start(uuid.uuid4().hex, shrink.sync(random.randrange(2, 100)))


@Simulation(app).eventually(within_s=120)
def each_photo_counts_once() -> None:
    stored = [item.value for item in resized.sync.scan()]
    assert stored
    assert sum(stored) == total.sync.get("all", 0)
