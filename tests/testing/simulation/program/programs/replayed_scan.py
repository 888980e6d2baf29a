"""A task that scans, writes and fails once. Its retry gets the scan from its journal, without that write."""

import uuid

import coterie
from coterie.testing import Simulation

app = coterie.App("shelves")
things = app.map("things", int)
tried: set[str] = set()
Simulation(app).expected_error(BlockingIOError)


@app.task
async def add(name: str) -> None:
    await things.put(name, len([item async for item in things.scan()]))
    if name not in tried:
        tried.add(name)
        raise BlockingIOError


@Simulation(app).workload
async def user() -> None:
    await add(uuid.uuid4().hex)
