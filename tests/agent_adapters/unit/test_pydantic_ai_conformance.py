"""pydantic-ai's own suite for durable engines."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest
from pydantic_ai import Agent
from pydantic_ai.durable_exec.conformance import DurableEngineSuite, EngineRun

from coterie import App, Retry, receive
from coterie._core.runs.history import read_history
from coterie._core.runs.journal import read_detail, step_numbers
from coterie.agents.pydantic_ai import CoterieDurability
from coterie.errors import CoterieError
from coterie.testing import Cluster

pytestmark = pytest.mark.nightly

app = App("conformance")
agents: list[Agent[None, str]] = []
finish = app.signal("finish", bool)


@app.workflow
async def chat(prompt: str) -> str:
    output = (await agents[-1].run(prompt)).output
    await receive(finish)  # So that a fork can begin after the agent's last step.
    return output


class Engine:
    """A recovery is a fork: a new run that replays the records of another one, up to a step."""

    name = "Coterie"

    def durability(self) -> CoterieDurability[None]:
        return CoterieDurability(retry=Retry(attempts=1))

    async def run(self, agent: Agent[None, str], prompt: str) -> EngineRun:
        agents.append(agent)
        return await asyncio.to_thread(app.sync(self._start), prompt)

    async def recover(self, run: EngineRun, *, after: int | None = None) -> EngineRun:
        return await asyncio.to_thread(app.sync(self._fork), run, after)

    async def _start(self, prompt: str) -> EngineRun:
        return await self._finish(await chat.start(prompt))

    async def _fork(self, run: EngineRun, after: int | None) -> EngineRun:
        _, records = await read_history(chat._definition.runs(), chat.handle(run.id).path)
        numbers = step_numbers(records)
        done = [
            at for at in numbers if "__" in records[at].name and not read_detail(records[at].detail).cause
        ]
        step = "signal finish" if after is None else str(numbers[done[after - 1]] + 1)
        return await self._finish(await chat.handle(run.id).fork(step))

    async def _finish(self, run: Any) -> EngineRun:
        try:
            await run.signal(finish, True)
            found = EngineRun(run.id, await run.result())
        except CoterieError as error:
            found = EngineRun(run.id, error)
        for record in (await read_history(chat._definition.runs(), run.path))[1].values():
            if "__" in record.name:
                units = found.failed if read_detail(record.detail).cause else found.units
                units.append(record.name.removeprefix(agents[-1].name or ""))
        return found


class TestConformance(DurableEngineSuite):
    @pytest.fixture
    def engine(self) -> Iterator[Engine]:
        with Cluster(app, nodes=1, lease_s=30).sync:
            yield Engine()
