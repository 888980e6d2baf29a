"""Agents: what a durable turn costs, and how soon a token reaches a reader.

    python -m benchmarks.work.agents [--quick] [--json]

`a turn`: the CPU time of one call of a scripted model and one of a tool, in conversations of 20 turns. The
same agent of pydantic-ai runs without durability, on DBOS and on Coterie, both on SQLite. DBOS records the
tool only as a `@DBOS.step`, so it has that. `make bench` installs DBOS.

`a token`: the time from `write` to the reader on another node, on PostgreSQL, with a token every 10 ms.
"""

import asyncio
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from tempfile import TemporaryDirectory
from typing import Any

from lab import servers as lab
from pydantic_ai import Agent, ModelMessage, ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from coterie import App
from coterie.agents.pydantic_ai import CoterieDurability
from coterie.testing import Cluster

from .._harness import Goal, Row, Sample, compare, loop_factory, main, take_turns

TITLE = "Agents: the CPU time of a turn, and the delay of a token"
TURNS = 20

app = App("bench")
times = app.output("times", float)


async def model(messages: list[ModelMessage], _: object) -> ModelResponse:
    """Call the tool until the conversation has its length."""
    return ModelResponse(
        [ToolCallPart("look_up", {"order": 7}) if len(messages) < 2 * TURNS else TextPart("done")]
    )


async def look_up(order: int) -> str:
    """Return the state of an order."""
    return f"order {order} has shipped"


def conversation(tool: Any, *capabilities: Any) -> Callable[[], Coroutine[Any, Any, str]]:
    """Return a function that holds one conversation."""
    agent = Agent(FunctionModel(model), name="support", tools=[tool], capabilities=capabilities)

    async def chat() -> str:
        return (await agent.run("Hello")).output

    return chat


on_coterie = app.workflow(conversation(look_up, CoterieDurability()))


@app.task
async def tick(count: int) -> None:
    """Write the time, as often as a fast model writes tokens."""
    for _ in range(count):
        await times.write(time.perf_counter())
        await asyncio.sleep(0.01)


def on_dbos(folder: str) -> Callable[[], Awaitable[str]]:
    """Launch DBOS, and return the conversation as its workflow."""
    dbos: Any = import_module("dbos").DBOS
    dbos(config={"name": "bench", "system_database_url": f"sqlite:///{folder}/dbos.db", "log_level": "ERROR"})
    durability = import_module("pydantic_ai.durable_exec.dbos").DBOSDurability()
    chat: Callable[[], Awaitable[str]] = dbos.workflow(name="chat")(
        conversation(dbos.step()(look_up), durability)
    )
    dbos.launch()
    return chat


async def cost(chat: Callable[[], Awaitable[str]], count: int) -> Sample:
    """Return the milliseconds of CPU time for a turn."""
    before = time.process_time()
    for _ in range(count):
        assert await chat() == "done"
    return Sample((time.process_time() - before) * 1000 / (count * TURNS))


async def cost_on_coterie(count: int) -> Sample:
    """Do as `cost` on a node."""
    async with Cluster(app, nodes=1, lease_s=10, engine="sqlite"):
        return await cost(on_coterie, count)


async def delay(count: int) -> Sample:
    """Return the median of the milliseconds that a token takes."""
    async with (
        lab.start("postgres") as server,
        Cluster(app, nodes=2, lease_s=10, engine=server.url) as cluster,
    ):
        started = await tick.start(count)
        with cluster.on(cluster.nodes[1]):  # The run has begun on the node that has started it.
            delays_s = [time.perf_counter() - (item.value or 0) async for item in started.read(times)]
    return Sample.of(statistics.median(delays_s) * 1000, delays_s)


def run(quick: bool = False) -> list[Row]:
    """Measure both parts."""
    count = 3 if quick else 10
    with asyncio.Runner(loop_factory=loop_factory) as runner, TemporaryDirectory() as folder:
        ways = {
            "not durable": partial(cost, conversation(look_up), count),
            "coterie": partial(cost_on_coterie, count),
        }
        if find_spec("dbos"):
            ways["dbos"] = partial(cost, on_dbos(folder), count)
        else:
            sys.stderr.write("NOT MEASURED: dbos. `make bench` installs it.\n")
        costs = take_turns({name: lambda way=way: runner.run(way()) for name, way in ways.items()}, rounds=3)
        goals = [Goal("coterie", of="dbos", at_most=1)] * ("dbos" in ways)
        delays = {"coterie": [runner.run(delay(100 * count))]}
        if "dbos" in ways:
            import_module("dbos").DBOS.destroy()
    rows = compare("a turn", costs, unit="CPU-ms", goals=goals)
    return rows + compare("a token", delays, unit="ms", goals=[Goal("coterie", at_most=100)])


if __name__ == "__main__":
    main(TITLE, run)
