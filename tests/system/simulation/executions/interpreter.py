"""Runs a program on real handles."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Any
from uuid import uuid4

from coterie import App, CoterieError, StrongMap, Transaction, remember, step, step_key
from coterie._core.ports.context import current
from coterie.actors import Actor, actor
from coterie.events import Topic
from coterie.services import Policy, client, idempotent, service, set_defaults

from .faults import CLUSTER, TRIAL, OutsideError, OutsideOutage, Trial
from .programs import Block, Call, Do, ForEach, Gather, If, Locked, Program, Repeat, Statement, Try, walk

_CELLS: ContextVar[StrongMap[int]] = ContextVar("cells")
"""So that `_take` captures nothing, like a transaction in a module that has its own app."""
_Note = tuple[str, str, int]
"""The trial, the item and the value. Each message names its item, because equal ones are refused."""


class Declined(Exception):
    """The declared error."""


class Purse(Actor[int]):
    async def deposit(self, amount: int) -> None:
        self.state += amount

    async def peek(self) -> int:
        return self.state

    async def claim(self) -> int:
        taken = min(self.state, 1)
        self.state -= taken
        return taken


async def _take(txn: Transaction, key: str) -> int:
    rest = await txn.get(_CELLS.get(), key, 0) - 2
    if rest < 0:
        raise Declined
    store(txn, _CELLS.get(), key, rest)
    return rest


def store(txn: Transaction, cells: StrongMap[int], key: str, value: int) -> None:
    """Write a cell. To the oracle, one that is 0 is absent."""
    if value:
        txn.put(cells, key, value)
    else:
        txn.delete(cells, key)


def _toss() -> int:
    return uuid4().int % 2


class Stage:
    """An app with what a program needs, and no more: each block makes a node slower to start.

    Unless it `serves`, another app must host the service. Only then do calls of it go over the wire.
    """

    def __init__(self, program: Program, trials: Mapping[str, Trial], *, serves: bool) -> None:
        self.program = program
        self.trials = trials
        self.app = app = App("stage")
        set_defaults(app, policy=Policy(breaker=None))  # A breaker would couple the trials.
        self.cells = cells = app.map("cells", int)
        self.take = app.transactional(_take)
        self.calls = list(dict.fromkeys(each.body for each in walk(program.body) if isinstance(each, Call)))
        app.error(Declined)

        @app.transactional
        async def move(txn: Transaction, name: str, amount: int) -> None:
            store(txn, cells, f"{name}/b", await txn.get(cells, f"{name}/a", 0) + amount)

        self.move = move
        has_purses = program.uses("deposit", "peek", "claim") or "deposit" in program.other_writer
        self.purses = client(app, actor(app)(Purse)) if has_purses else None
        self.notes = Topic(app, "notes", _Note, partitions=1) if program.uses("publish") else None
        self.errand = self._declare_errand() if program.uses("start") else None
        self.service = self._declare_service(hosted=serves) if self.calls else None

    def _declare_errand(self) -> Any:
        async def report(name: str, x: int) -> None:
            self.trials[name].started[step_key()] = x

        @self.app.workflow
        async def errand(name: str, item: str, x: int) -> None:
            await step(report, name, x, key="only")

        return errand

    def _declare_service(self, *, hosted: bool) -> Any:
        async def serve(name: str, number: int, x: int) -> int:
            return await self._run(self.calls[number], self.trials[name], "callee", x)

        class Service:
            async def undeclared(self, name: str, number: int, x: int) -> int:
                return await serve(name, number, x)

            @idempotent
            async def declared(self, name: str, number: int, x: int) -> int:
                return await serve(name, number, x)

        return client(self.app, service(self.app)(Service) if hosted else Service)

    async def run(self, name: str) -> int:
        """Make one attempt at the program, for the trial of this name."""
        trial = self.trials[name]
        trial.result = await self._run(self.program.body, trial, "code", 0)
        return trial.result

    async def _run(self, block: Block, trial: Trial, point: str, x: int) -> int:
        branch = _Branch(self, trial, point, current().node, [0], x)
        trial.tell(f"{branch.node}: the {point} begins")
        token = TRIAL.set(trial)
        _CELLS.set(self.cells)
        try:
            await branch.run(block)
            await branch.pause()
        except BaseException as error:
            trial.failures += point == "code" and isinstance(error, Declined | OutsideError)
            trial.tell(f"{branch.node}: the {point} raises {error!r}")
            raise
        finally:
            TRIAL.reset(token)
        trial.tell(f"{branch.node}: the {point} returns {branch.x}")
        return branch.x


@dataclass
class _Branch:
    stage: Stage
    trial: Trial
    point: str
    node: str
    shared: list[int]
    x: int
    path: str = ""
    names: int = 0

    def _next_name(self) -> str:
        """Return a name for a branch, a value or a message. It does not depend on other branches."""
        self.names += 1
        return f"{self.path}/{self.names}"

    async def pause(self) -> None:
        """Pass a point in the code: the other writer may act, time may pass, and a fault may strike."""
        trial = self.trial
        if trial.random.random() < (0.3 if trial.met else 0.1):
            trial.others_turn.release()
        if trial.random.random() < 0.5:
            await asyncio.sleep(trial.random.uniform(0, 0.02))
        match await CLUSTER.get().reach(self.point, trial, self.node):
            case "error":
                raise OutsideError
            case "outage":
                raise OutsideOutage

    async def run(self, block: Block) -> None:
        for statement in block:
            if not isinstance(statement, If | Repeat | Try | Gather):
                await self.pause()
            await self._statement(statement)

    async def _statement(self, statement: Statement) -> None:
        stage, name = self.stage, self.trial.name
        match statement:
            case Do():
                await self._do(statement)
            case If(odd, even):
                await self.run(odd if self.x % 2 else even)
            case Repeat(body):
                await self.run(body * (1 + self.x % 2))
            case ForEach(body):
                async for item in stage.cells.scan(f"{name}/"):
                    self.x = item.value
                    await self.run(body)
            case Try():
                await self._try(statement)
            case Locked(body):
                async with stage.app.lock(name):
                    self.trial.has_locked = True
                    await self.run(body)
            case Gather(left, right):
                forks = (replace(self, path=self._next_name())._fork(each) for each in (left, right))
                first, second = await asyncio.gather(*forks)
                if first is None or second is None:
                    raise Declined
                self.x = first + 2 * second
            case Call(body, idempotent):
                method = stage.service.declared if idempotent else stage.service.undeclared
                self.x = await method(name, stage.calls.index(body), self.x)

    async def _try(self, statement: Try) -> None:
        try:
            await self.run(statement.body)
        except OutsideOutage:
            raise
        except (Declined, CoterieError) if statement.broad else Declined:  # noqa: B030
            await self.run(statement.handler)
            if statement.reraise:
                raise

    async def _fork(self, block: Block) -> int | None:
        try:
            await self.run(block)
        except Declined:
            return None
        return self.x

    async def _do(self, statement: Do) -> None:
        stage, name, x = self.stage, self.trial.name, self.x
        cells, key = stage.cells, f"{name}/{statement.cell}"
        reading: dict[str, Callable[[], Awaitable[int]]] = {
            "get": lambda: cells.get(key, 0),
            "total": self._total,
            "count": lambda: cells.update(key, lambda value: value + 1, default=0),
            "take": lambda: stage.take(key),
            "peek": lambda: stage.purses.for_key(name).peek(),
            "claim": lambda: stage.purses.for_key(name).claim(),
            "remember": self._charge,
            "random": lambda: asyncio.sleep(0, _toss()),
            "clock": lambda: asyncio.sleep(0, int(time.time() * 1000) % 2),
        }
        others: dict[str, Callable[[], Awaitable[object]]] = {
            "put": lambda: cells.put(key, x + 1),
            "delete": lambda: cells.delete(key),
            "add": lambda: cells.update(key, lambda value: value + x + 1, default=0),
            "move": lambda: stage.move(name, x),
            "deposit": lambda: stage.purses.for_key(name).deposit(x + 1),
            "start": lambda: stage.errand.start(name, self._next_name(), x),
            "publish": lambda: stage.notes.publish((name, self._next_name(), x)),
            "setting": self._fill_cache,
        }
        if statement.operation in reading:
            self.x = await reading[statement.operation]()
        else:
            await others[statement.operation]()
        if statement.share:
            self.x, self.shared[0] = self.shared[0], 2 * self.shared[0] + self.x + 1
        self.trial.tell(f"  {statement.operation} {statement.cell}: x was {x}, is {self.x}")

    async def _total(self) -> int:
        return sum([item.value async for item in self.stage.cells.scan(f"{self.trial.name}/")])

    async def _charge(self) -> int:
        key = await remember(self._next_name(), _toss)
        self.trial.charged.add(key)
        return key

    async def _fill_cache(self) -> None:
        if self.trial.random.random() < 0.5:
            await self.stage.cells.get("setting")
