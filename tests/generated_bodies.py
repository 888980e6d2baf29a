"""Random asyncio programs as the body of a workflow, with an oracle of their own.

A program checks what it can see itself: that a step returns the result of its own item, and that a sleep is
not cut short. `world` has what the steps have done, for a test to judge when the run has ended.

As a script, this prints the journals of many programs, or replays them:

    python generated_bodies.py write > FILE
    python generated_bodies.py replay FILE
"""

from __future__ import annotations

import asyncio
import random
import sys
from collections import defaultdict
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

from coterie import App, Transaction, first, gather, now, receive, sleep, step, step_key, uninterrupted
from coterie._ops.admin.runs import runs_of
from coterie.errors import Parked
from coterie.testing import Cluster
from coterie.testing.replays import RecordedRuns, read_runs, record_run, replay_run
from coterie.testing.simulation import world as simulation

app = App("bodies")
held = app.map("held", int)
number = app.signal("number", int)

_LEAVES = ("work", "long work", "hold", "hold", "refuse", "sleep", "receive")
_GROUPS = ("sequence", "gather", "limit", "first", "asyncio.gather", "task group", "race")
_WRAPPERS = ("timeout", "wait_for", "lock", "finally", "cleanup", "generator", "background")


class Program(NamedTuple):
    kind: str
    label: str
    seconds: float
    parts: tuple[Program, ...] = ()


@dataclass
class World:
    plays: list[list[tuple[Any, ...]]] = field(default_factory=list)
    """What the body has seen, for each time that it was played."""
    wrong: list[str] = field(default_factory=list)
    """What a body has seen that no correct run could show it."""
    machines: set[str] = field(default_factory=set)
    """Those that were rented and not given back."""
    keys: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    """The idempotency keys that each step has got."""
    in_doubt: set[str] = field(default_factory=set)
    """The holds that the program cannot account for, such as those of a `first` whose winner has failed."""


world = World()


@app.error
class Refused(Exception):
    """How a step fails."""


async def work(label: str, seconds: float, seen: int) -> str:
    world.keys[label].add(step_key())
    await asyncio.sleep(seconds)
    return label


async def refuse(seconds: float) -> None:
    await asyncio.sleep(seconds)
    raise Refused


async def rent(label: str) -> None:
    world.machines.add(label)


async def give_back(label: str, seconds: float) -> None:
    await asyncio.sleep(seconds)
    world.machines.discard(label)


@app.transactional
async def hold(txn: Transaction, label: str, seconds: float) -> None:
    await asyncio.sleep(seconds)
    txn.put(held, label, await txn.get(held, label, 0) + 1)


@app.transactional
async def release(txn: Transaction, label: str, seconds: float) -> None:
    txn.put(held, label, await txn.get(held, label, 0) - 1)


def generate(chance: random.Random, labels: Iterator[int], depth: int) -> Program:
    label, short = str(next(labels)), [0, 0.001, 0.003, 0.02, 0.1]
    if depth == 0 or (depth < 3 and chance.random() < 0.2):
        kind = chance.choice(_LEAVES)
        return Program(kind, label, chance.choice([*short, 30] if kind in {"sleep", "receive"} else short))
    kind = chance.choice(_GROUPS if depth == 4 else _GROUPS + _WRAPPERS)
    parts = tuple(generate(chance, labels, depth - 1) for _ in range(2 if kind in _GROUPS else 1))
    return Program(kind, label, chance.choice([*short, 20]), parts)


class Interpreter:
    """Runs a program. If `shares_order`, steps get the length of the trace, so any other order shows."""

    def __init__(self, *, shares_order: bool) -> None:
        self.seen: list[tuple[Any, ...]] = []
        self._shares_order = shares_order
        self._lock = asyncio.Semaphore(2)
        self._background: list[asyncio.Task[None]] = []

    async def run(self, program: Program, kept: list[str]) -> None:
        """Do what a program says, and add the labels that it must leave held to `kept`."""
        try:
            act = self._wrapper if program.kind in _WRAPPERS else self._group if program.parts else self._leaf
            value = await act(program, kept)
        except (Refused, TimeoutError, ExceptionGroup) as error:
            self.seen.append((program.kind, program.label, type(error).__name__, now()))
            if program.kind == "refuse" and int(program.label) % 2:
                raise
        except asyncio.CancelledError:
            self.seen.append((program.kind, program.label, "cancelled", now()))
            raise
        else:
            self.seen.append((program.kind, program.label, value, now()))

    async def _leaf(self, program: Program, kept: list[str]) -> object:
        kind, label, seconds, _ = program
        began = now()
        match kind:
            case "work" | "long work":
                order = len(self.seen) if self._shares_order else 0
                if await step(work, label, seconds, order, interruptible=kind == "long work") != label:
                    world.wrong.append(f"step {label} got the result of another")
            case "hold":
                await step(hold, label, seconds, undo=release)
                kept.append(label)
            case "refuse":
                await step(refuse, seconds)
            case "sleep":
                await (sleep if int(label) % 2 else asyncio.sleep)(seconds)
                if (now() - began).total_seconds() < seconds - 1e-4:
                    world.wrong.append(f"sleep {label} has ended early")
            case _:
                return await receive(number, timeout_s=seconds)
        return None

    async def _group(self, program: Program, kept: list[str]) -> object:
        parts = (self.run(part, kept) for part in program.parts)
        match program.kind:
            case "sequence":
                for part in parts:
                    await part
            case "gather" | "limit":
                await gather(parts, limit=1 if program.kind == "limit" else 9)
            case "asyncio.gather":
                await asyncio.gather(*parts, return_exceptions=True)
            case "task group":
                async with asyncio.TaskGroup() as group:
                    for part in parts:
                        group.create_task(part)
            case "race":
                tasks = [*map(asyncio.create_task, parts)]
                try:
                    done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                    return [tasks.index(task) for task in done]
                finally:
                    for task in tasks:
                        task.cancel()
                    await asyncio.gather(*tasks, return_exceptions=True)
            case _:
                return await self._first(program, kept)
        return None

    async def _first(self, program: Program, kept: list[str]) -> int:
        own: list[list[str]] = [[] for _ in program.parts]
        try:
            winner, _ = await first(map(self.run, program.parts, own))
        except Exception:
            world.in_doubt.update(*own)
            raise
        kept += own[winner]
        return winner

    async def _wrapper(self, program: Program, kept: list[str]) -> None:
        kind, label, seconds, (part,) = program
        match kind:
            case "timeout":
                async with asyncio.timeout(seconds):
                    await self.run(part, kept)
            case "wait_for":
                await asyncio.wait_for(self.run(part, kept), seconds + 0.001)
            case "lock":
                async with asyncio.timeout(40), self._lock:
                    await self.run(part, kept)
            case "finally":
                try:
                    await step(rent, label)
                    await self.run(part, kept)
                finally:
                    await step(give_back, label, 0.01)
            case "cleanup":
                try:
                    await step(rent, label)
                    await self.run(part, kept)
                finally:
                    await uninterrupted(self._clean_up(label))
            case "generator":
                async with aclosing(self._pages(label)) as pages:
                    async for _ in pages:
                        await self.run(part, kept)
                        break
            case _:
                in_background: list[str] = []
                self._background.append(asyncio.create_task(self.run(part, in_background)))
                world.in_doubt.update(_labels(part))  # It may outlive a branch of `first`, and the body.

    async def _clean_up(self, label: str) -> None:
        await sleep(0.01)
        await step(give_back, label, 0.01)

    async def _pages(self, label: str) -> AsyncGenerator[None, None]:
        try:
            yield await step(rent, label)
        finally:
            await step(give_back, label, 0.0)


def _labels(program: Program) -> Iterator[str]:
    yield program.label
    for part in program.parts:
        yield from _labels(part)


@app.workflow
async def body(seed: int, shares_order: bool = True) -> list[str]:
    interpreter, kept = Interpreter(shares_order=shares_order), list[str]()
    world.plays.append(interpreter.seen)
    await interpreter.run(generate(random.Random(seed), count(), 4), kept)
    return kept


async def _record() -> str:
    async with Cluster(app, nodes=1) as cluster:
        runs = [
            await body.options(id=str(seed)).with_signal(number, seed).start(seed, False)
            for seed in range(150)
        ]
        for run in runs:
            with suppress(Parked):
                await run.result()
        recorded = [await record_run(runs_of(cluster.nodes[0].runtime), run.path) for run in runs]
    return RecordedRuns(app=app.name, runs=tuple(recorded)).to_json()


async def _replay(file: Path) -> None:
    problems = [await replay_run(app, run) for run in read_runs(app, file)]
    print(f"{problems.count('')} right, {sum(map(bool, problems))} parked, {len(world.wrong)} wrong")


def _record_in_virtual_time() -> str:
    recorded = []

    async def host() -> None:
        recorded.append(await _record())

    async def main(universe: simulation.World) -> None:
        await universe.start("host", host)
        await universe.wait("host")

    simulation.run(main, seed=0)
    return recorded[0]


if __name__ == "__main__":
    if sys.argv[1] == "write":
        print(_record_in_virtual_time())
    else:
        asyncio.run(_replay(Path(sys.argv[2])))
