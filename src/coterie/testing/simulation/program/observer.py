"""Checks what an app declares with `always`, `eventually` and `sometimes`, from a host of its own."""

from __future__ import annotations

import asyncio
import dis
import inspect
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import suppress
from itertools import pairwise
from typing import Any

from coterie._core.concurrency.background import wait_at_most
from coterie._core.concurrency.synchronous import as_async
from coterie._core.node import App
from coterie._core.tasks.workflow import Workflow
from coterie.errors import CoterieError, Unavailable

from ...declarations import Promise, SimulationDeclarations
from ..nodes import connected
from ..universes.universe import Violation
from .exceptions import ProgramFailure, described, raise_failure
from .runs import settle_runs
from .stage import Stage

__all__ = ["OBSERVER", "PromiseChecker"]

OBSERVER = "observer"
_EVERY_S = (4.0, 2.0, 1.0)
"""How long the clients run between two checks. Many checks see what soon mends itself; few disturb less."""
_QUIET_S = 1.0
"""How long to hold the clients back until nothing is under way."""
_CHECK_TIMEOUT_S = 2.0
"""How long a check may take while faults happen."""
_POLL_S = 0.25


class PromiseChecker:
    """Checks promises between the operations of a universe, and at its end."""

    def __init__(self, stage: Stage) -> None:
        self.failed: ProgramFailure | None = None
        self.looks: int = 0
        """How often all of `always`, or one promise at the end, held."""
        self.workflow_runs: Counter[str] = Counter()
        """What became of the runs of workflows."""
        self.occurred: set[str] = set()
        """Those of `sometimes` that were true."""
        self._stage = stage
        self._final = asyncio.Event()

    async def main(self) -> None:
        """The main coroutine of its host."""
        stage = self._stage
        every_s = stage.world.tape.stream("swarm/looks").choose(_EVERY_S)
        async with connected(stage.engine, stage.trial.app, watch=stage.watch(OBSERVER, quiet=True)) as app:
            while not self._final.is_set() and self.failed is None:
                await wait_at_most(self._final, every_s)
                await stage.rest.passed()
                if not self._final.is_set():
                    await self._look(app)
                    await self._look_for_occasions(app)
            if self.failed is None:
                await self._at_the_end(app)
                if app.declared(Workflow):  # A run that is stuck says more than what follows from it.
                    self.failed = await settle_runs(app, self.workflow_runs) or self.failed
                for plugin in stage.plugins:
                    await plugin.finish(app)
                await self._look_for_occasions(app)

    def finish(self) -> None:
        """Begin the last check: the faults are over, and nothing is under way."""
        self._final.set()

    async def _look(self, app: App) -> None:
        """Check `always` when nothing is under way, if there is such a moment soon."""
        book, gate = self._stage.notebook, self._stage.gate
        if not app.state(SimulationDeclarations).invariants:
            return
        gate.close()
        try:
            for _ in range(int(_QUIET_S / 0.05)):
                if not book.busy:
                    break
                await asyncio.sleep(0.05)
            else:
                return
            for declared in app.state(SimulationDeclarations).invariants:
                before = (book.activity, self._stage.changes)
                try:
                    async with asyncio.timeout(_CHECK_TIMEOUT_S):
                        problem = await self._broken(app, declared)
                except (CoterieError, TimeoutError):
                    return
                if problem is not None:
                    # It counts only if nothing changed meanwhile: a late write may have arrived.
                    if before == (book.activity, self._stage.changes):
                        self.failed = problem
                    return
            self.looks += 1
        finally:
            gate.open()

    async def _look_for_occasions(self, app: App) -> None:
        for declared in app.state(SimulationDeclarations).occasions:
            if declared.name not in self.occurred:
                with suppress(CoterieError, TimeoutError):
                    async with asyncio.timeout(_CHECK_TIMEOUT_S):
                        problem = await self._broken(app, declared)
                    if problem is None:
                        self.occurred.add(declared.name)
                    elif not isinstance(problem.error, AssertionError | Violation):
                        self.failed = self.failed or problem

    async def _at_the_end(self, app: App) -> None:
        loop = asyncio.get_running_loop()
        began = loop.time()
        for declared in app.state(SimulationDeclarations).goals:
            problem = await self._until(app, declared, began + declared.within_s, again=True)
            if problem is not None:
                problem.sentence += f", {declared.within_s:g} s after the last fault"
                self.failed = problem
                return
            self.looks += 1
        for declared in app.state(SimulationDeclarations).invariants:
            self.failed = await self._until(app, declared, loop.time() + 30.0, again=False)
            if self.failed is not None:
                return
            self.looks += 1

    async def _until(
        self, app: App, declared: Promise, end_s: float, *, again: bool
    ) -> ProgramFailure | None:
        """Return how a promise is broken. Retry while it cannot be checked or, with `again`, is broken."""
        loop = asyncio.get_running_loop()
        while True:
            changes = self._stage.changes
            try:
                async with asyncio.timeout_at(max(end_s, loop.time() + _POLL_S)):
                    problem = await self._broken(app, declared)
            except (CoterieError, TimeoutError) as error:
                sentence = f"{declared.name!r} cannot be checked: {type(error).__name__}: {error}"
                problem = ProgramFailure(declared.name, sentence, error)
                retry = True
            else:
                retry = again or changes != self._stage.changes  # A commit came between two of its reads.
            if problem is None or not retry or loop.time() + _POLL_S >= end_s:
                return problem
            await asyncio.sleep(_POLL_S)

    async def _broken(self, app: App, declared: Promise) -> ProgramFailure | None:
        """Return why a promise does not hold, or None. Raises errors of Coterie."""
        own = app.state(SimulationDeclarations)
        kind = (
            "always" if declared in own.invariants else "eventually" if declared in own.goals else "sometimes"
        )
        try:
            with self._stage.writes.looking(OBSERVER, f"{kind} {declared.name}"):
                result: Any = as_async(declared.function)()
                if inspect.isawaitable(result):
                    result = await result
            _check_is_answer(result)
        except (CoterieError, TimeoutError):
            raise
        except AssertionError as error:
            text = str(error).strip().partition("\n")[0]
            sentence = f"{declared.name!r} does not hold{f': {text}' if text else ''}"
            return ProgramFailure(f"{kind} {declared.name}", sentence, error)
        except Exception as error:  # The program's own.
            if self._stage.exceptions.is_of_fault(error):
                raise Unavailable(described(error)) from error
            sentence = f"{declared.name!r} fails with {type(error).__name__}: {error}"
            return ProgramFailure(f"{kind} {declared.name}", sentence, error)
        if result or (result is None and _only_asserts(declared.function)):
            return None
        sentence = f"{declared.name!r} does not hold: it returns {result!r}"
        return ProgramFailure(f"{kind} {declared.name}", sentence, Violation(sentence))

    def check(self) -> None:
        """Raise the broken promise, if there is one."""
        raise_failure(self.failed)


def _only_asserts(function: Callable[[], object]) -> bool:
    """Return whether a function never returns a value. Otherwise None is an answer, as from `get`."""
    if (code := getattr(inspect.unwrap(function), "__code__", None)) is None:
        return True
    pairs = pairwise(dis.get_instructions(code))
    returned = (
        before if last.opname == "RETURN_VALUE" else last
        for before, last in pairs
        if last.opname in {"RETURN_VALUE", "RETURN_CONST"}
    )
    return all(each.argrepr == "None" for each in returned)


def _check_is_answer(result: object) -> None:
    """Raise `TypeError` for what is true only because it has not been evaluated."""
    if isinstance(result, Awaitable | Iterator | AsyncIterator):
        raise TypeError(f"the {type(result).__name__} that it returns is always true; add `await` or `all`")
