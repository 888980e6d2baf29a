"""One broker for all tests of a file. A test that kills it starts it again."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest
import pytest_asyncio
from lab import servers as lab


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def broker() -> AsyncIterator[lab.Cluster]:
    async with lab.start("rabbitmq", network="proxy") as cluster:
        yield cluster


@pytest.fixture
def crash(broker: lab.Cluster) -> Callable[[str], Awaitable[None]]:
    """Return a function that kills and restarts the broker, once it has saved the name of a Raft group.

    RabbitMQ saves these names with a delay. Killed earlier, a single broker does not recover the group.
    """

    async def restart(group: str) -> None:
        data = broker.members[0].data
        while not any(group.encode() in file.read_bytes() for file in data.glob("*/*/*/names.dets")):
            await asyncio.sleep(0.05)
        await broker.restart(0)

    return restart
