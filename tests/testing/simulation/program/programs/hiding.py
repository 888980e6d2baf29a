"""Programs in which something goes wrong, and no exception says so. HOW and IN choose what, and where."""

import asyncio
import importlib
import os
import threading
import time

from coterie import App
from coterie.testing import Simulation

locking, browsing = App("locking"), App("browsing")
LOCKS, ASYNC_LOCKS = (threading.Lock(), threading.Lock()), (asyncio.Lock(), asyncio.Lock())


@locking.task
def lock_in_thread(first: int, how: str) -> None:
    LOCKS[first].acquire()
    if how != "leaked":
        time.sleep(1)
        with LOCKS[1 - first]:
            time.sleep(100)
        LOCKS[first].release()


@locking.task
async def lock_in_task(first: int, how: str) -> None:
    await ASYNC_LOCKS[first].acquire()
    if how != "leaked":
        await asyncio.sleep(1)
        async with ASYNC_LOCKS[1 - first]:
            await asyncio.sleep(100)
        ASYNC_LOCKS[first].release()


@Simulation(locking).workload
async def locker() -> None:
    how, task = os.environ["HOW"], lock_in_task if os.environ["IN"] == "task" else lock_in_thread
    await asyncio.gather(task.start(0, how), task.start(int(how == "crossed"), how))


@Simulation(browsing).workload
def visitor() -> None:
    web = importlib.import_module("fastapi").FastAPI()
    web.get("/")(lambda: 1 // 0)
    importlib.import_module("fastapi.testclient").TestClient(web, raise_server_exceptions=False).get("/")
