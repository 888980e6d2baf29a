"""Checks the app's promises (its `always`, `eventually` and `sometimes` conditions) from a separate host."""

import asyncio
import dis
import inspect
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, suppress
from itertools import pairwise, product
from typing import NamedTuple

from coterie._core.concurrency.background import wait_at_most
from coterie._core.concurrency.synchronous import as_async
from coterie._core.node import App
from coterie._core.ports.context import CURRENT, Call, current
from coterie._core.tasks.workflow import Workflow
from coterie.errors import CoterieError, Unavailable

from ....declarations import Promise, SimulationDeclarations
from ...nodes import connected
from ...universes.universe import Violation
from ..stage import Stage
from .exceptions import ProgramFailure, describe_error, raise_failure
from .stuck_runs import settle_runs

OBSERVER = "observer"
_EVERY_S = (4.0, 2.0, 1.0)
"""The possible intervals between invariant checks. Short ones catch brief violations, but disturb more."""
_QUIET_S = 1.0
"""How long an invariant check waits for the operations in flight to finish, before it is skipped."""
_CHECK_TIMEOUT_S = 2.0
"""How long a check may take while faults happen."""
_POLL_S = 0.25


class _Connection(NamedTuple):
    """The checking host's connection to one app, with that host's copy of the app."""

    stage: Stage
    app: App
    call: Call


class PromiseChecker:
    """Checks the app's declared conditions periodically during a simulation, and once more at its end."""

    def __init__(self, stage: Stage) -> None:
        self.failed: ProgramFailure | None = None
        self.looks: int = 0
        """The number of passed checks: one per periodic round, and one per condition at the end."""
        self.workflow_runs: Counter[str] = Counter()
        """The number of workflow runs, by final status."""
        self.occurred: set[str] = set()
        """The names of the `sometimes` conditions that have been true at least once."""
        self._stage = stage
        self._final = asyncio.Event()

    async def main(self) -> None:
        """Run the periodic checks until `finish` is called, and then the final ones."""
        stage = self._stage
        every_s = stage.world.tape._stream("swarm/looks").choose(_EVERY_S)
        async with AsyncExitStack() as stack:
            connections = await self._connect(stack)
            app = connections[-1].app
            while not self._final.is_set() and self.failed is None:
                await wait_at_most(self._final, every_s)
                await stage.jump_gate.passed()
                if not self._final.is_set():
                    await self._check_always(app)
                    await self._check_sometimes(app)
            if self.failed is None:
                await self._check_at_end(app)
                for connection in reversed(connections):
                    CURRENT.set(connection.call)
                    await self._finish_app(connection)
                CURRENT.set(connections[-1].call)
                await self._check_sometimes(app)

    async def _connect(self, stack: AsyncExitStack) -> list[_Connection]:
        """Connect to each app, and last to the one that has the promises, so that its handles work."""
        connections = []
        for stage in reversed(self._stage.apps):
            watch = stage.watch(OBSERVER, quiet=True)
            app = await stack.enter_async_context(connected(stage.engine, stage.trial.app, watch=watch))
            connections.append(_Connection(stage, app, current()))
        for one, other in product(connections, repeat=2):
            one.call.bindings[Call, other.app.name] = other.call  # For `Simulation.on`.
        return connections

    async def _finish_app(self, connection: _Connection) -> None:
        if connection.app.declared(Workflow):  # A run that is stuck says more than what follows from it.
            self.failed = await settle_runs(connection.app, self.workflow_runs) or self.failed
        for plugin in connection.stage.plugins:
            await plugin.finish(connection.app)

    def finish(self) -> None:
        """Start the final checks. Call this once the faults have ended and the clients have stopped."""
        self._final.set()

    async def _check_always(self, app: App) -> None:
        """Pause the clients and check the `always` conditions, unless operations stay in flight too long."""
        stage = self._stage
        gate = stage.gate
        if not app.state(SimulationDeclarations).invariants:
            return
        gate.close()
        try:
            for _ in range(int(_QUIET_S / 0.05)):
                if not stage.is_busy:
                    break
                await asyncio.sleep(0.05)
            else:
                return
            for declared in app.state(SimulationDeclarations).invariants:
                before = (stage.activity, stage.changes)
                try:
                    async with asyncio.timeout(_CHECK_TIMEOUT_S):
                        problem = await self._evaluate(app, declared)
                except CoterieError, TimeoutError:
                    return
                if problem is not None:
                    # It counts only if nothing changed meanwhile: a late write may have arrived.
                    if before == (stage.activity, stage.changes):
                        self.failed = problem
                    return
            self.looks += 1
        finally:
            gate.open()

    async def _check_sometimes(self, app: App) -> None:
        for declared in app.state(SimulationDeclarations).occasions:
            if declared.name not in self.occurred:
                with suppress(CoterieError, TimeoutError):
                    async with asyncio.timeout(_CHECK_TIMEOUT_S):
                        problem = await self._evaluate(app, declared)
                    if problem is None:
                        self.occurred.add(declared.name)
                    elif not isinstance(problem.error, (AssertionError, Violation)):
                        self.failed = self.failed or problem

    async def _check_at_end(self, app: App) -> None:
        loop = asyncio.get_running_loop()
        began = loop.time()
        for declared in app.state(SimulationDeclarations).goals:
            problem = await self._check_until(app, declared, began + declared.within_s, again=True)
            if problem is not None:
                problem.sentence += f", {declared.within_s:g} s after the last fault"
                self.failed = problem
                return
            self.looks += 1
        for declared in app.state(SimulationDeclarations).invariants:
            self.failed = await self._check_until(app, declared, loop.time() + 30.0, again=False)
            if self.failed is not None:
                return
            self.looks += 1

    async def _check_until(
        self, app: App, declared: Promise, end_s: float, *, again: bool
    ) -> ProgramFailure | None:
        """Check a condition, and return its failure or None.

        The check is retried until `end_s` if it is disturbed or, with `again`, if the condition is false.
        """
        loop = asyncio.get_running_loop()
        while True:
            changes = self._stage.changes
            try:
                async with asyncio.timeout_at(max(end_s, loop.time() + _POLL_S)):
                    problem = await self._evaluate(app, declared)
            except (CoterieError, TimeoutError) as error:
                sentence = f"{declared.name!r} cannot be checked: {type(error).__name__}: {error}"
                problem = ProgramFailure(declared.name, sentence, error)
                retry = True
            else:
                retry = again or changes != self._stage.changes  # A commit came between two of its reads.
            if problem is None or not retry or loop.time() + _POLL_S >= end_s:
                return problem
            await asyncio.sleep(_POLL_S)

    async def _evaluate(self, app: App, declared: Promise) -> ProgramFailure | None:
        """Evaluate a condition once, and return its failure or None. Raises if it cannot be evaluated."""
        own = app.state(SimulationDeclarations)
        if declared in own.invariants:
            kind = "always"
        elif declared in own.goals:
            kind = "eventually"
        else:
            kind = "sometimes"
        try:
            with self._stage.writes.checking(OBSERVER, f"{kind} {declared.name}"):
                result: object = as_async(declared.function)()
                if inspect.isawaitable(result):
                    result = await result
            _reject_lazy_result(result)
        except CoterieError, TimeoutError:
            raise
        except AssertionError as error:
            text = str(error).strip().partition("\n")[0]
            sentence = f"{declared.name!r} does not hold"
            if text:
                sentence += f": {text}"
            return ProgramFailure(f"{kind} {declared.name}", sentence, error)
        except Exception as error:  # The program's own.
            if self._stage.exceptions.is_caused_by_fault(error):
                raise Unavailable(describe_error(error)) from error
            sentence = f"{declared.name!r} fails with {type(error).__name__}: {error}"
            return ProgramFailure(f"{kind} {declared.name}", sentence, error)
        if result or (result is None and _only_asserts(declared.function)):
            return None
        sentence = f"{declared.name!r} does not hold: it returns {result!r}"
        return ProgramFailure(f"{kind} {declared.name}", sentence, Violation(sentence))

    def check(self) -> None:
        """Raise `Violation` if a check has failed."""
        raise_failure(self.failed)


def _only_asserts(function: Callable[[], object]) -> bool:
    """Return whether a check function can only return None. For any other function, None means false."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    if code is None:
        return True
    for previous, instruction in pairwise(dis.get_instructions(code)):
        if instruction.opname == "RETURN_VALUE" and previous.argrepr != "None":
            return False
        if instruction.opname == "RETURN_CONST" and instruction.argrepr != "None":
            return False
    return True


def _reject_lazy_result(result: object) -> None:
    """Raise `TypeError` if a check returned an awaitable or an iterator, which is always truthy."""
    if isinstance(result, (Awaitable, Iterator, AsyncIterator)):
        raise TypeError(f"the {type(result).__name__} that it returns is always true; add `await` or `all`")
