"""The simulated clients. Each runs a `@sim.workload` function repeatedly until it is stopped."""

import asyncio
import random
from itertools import count

from coterie._core.concurrency.synchronous import as_async
from coterie.errors import CorruptData, CoterieError

from ...declarations import SimulationDeclarations, Workload
from ..nodes import connected
from .checks.exceptions import ProgramFailure, describe_error
from .stage import Stage

_SKIPPED_RUN_S = 0.01
"""The duration of a run that shrinking has removed. Time must advance even if the workload has no pauses."""


class WorkloadClient:
    """One client of one workload, on a host of its own."""

    def __init__(self, stage: Stage, index: int, number: int) -> None:
        declared = stage.declared.workloads[index]
        self.name: str = f"{declared.name.replace('_', '-')}-{number + 1}"
        self.runs: int = 0
        """How many runs of the workload were completed."""
        self.workload: str = declared.name
        self.refusal: str = ""
        """The last `CoterieError` that ended a run of the workload and that no injected fault explains."""
        self.failed: ProgramFailure | None = None
        self.running: bool = False
        """Whether the workload function is executing now."""
        self._stage = stage
        self._has_raised = False
        self._number = number
        self._run_numbers = count()
        """Numbers the runs across restarts of the client, so that each run has its own random streams."""
        self._stopping = False

    async def main(self) -> None:
        """Connect to the cluster and run the workload in a loop. This runs on the client's host."""
        stage = self._stage
        self.running = False  # The previous process may have been killed during a run.
        watch = stage.watch(self.name, client=True)
        async with connected(stage.engine, stage.trial.app, lease_s=stage.trial.lease_s, watch=watch) as app:
            declared = next(
                (each for each in app.state(SimulationDeclarations).workloads if each.name == self.workload),
                None,
            )
            if declared is None:
                return  # This host runs an old version of the program, which lacks this workload.
            tape = stage.world.tape
            for number in self._run_numbers:
                # Each run has its own seed, so that it does not change when shrinking removes other runs.
                seed = tape._stream(f"pause/{self.name}/{number}").fraction()
                if seed is not None:
                    random.seed(f"{stage.workload_seed}/{seed}")
                    now_s = stage.world.time
                    chance = random.random()  # noqa: S311 - the simulated host's generator
                    await asyncio.sleep(
                        stage.rhythm.pause_s(now_s, declared.pause_s, chance, is_first=not number)
                    )
                await stage.jump_gate.passed()
                if self._stopping:
                    return
                if tape._stream(f"run/{self.name}/{number}").fraction() is None:
                    await asyncio.sleep(_SKIPPED_RUN_S)
                else:
                    await self._run_once(declared)
                if self.failed is not None:
                    return

    async def _run_once(self, declared: Workload) -> None:
        arguments = (self._number,) if declared.numbered else ()
        self.running = True
        try:
            await as_async(declared.function)(*arguments)
            self.runs += 1
        except Exception as error:  # noqa: BLE001 - judged below
            self._has_raised = True
            for each in _ungrouped(error):
                self._judge(each, declared)
        finally:
            self.running = False

    def _judge(self, error: BaseException, declared: Workload) -> None:
        """Record `error` as a refusal if no fault explains it, and as a failure if it is unexpected."""
        if isinstance(error, CoterieError) and not self._stage.exceptions.is_caused_by_fault(error):
            self.refusal = describe_error(error)
        is_incompatible = isinstance(error, CorruptData) and bool(self._stage.trial.old)
        if self.failed is None and (is_incompatible or not self._stage.exceptions.is_expected(error)):
            sentence = f"the client {self.name} raised {describe_error(error)}"
            self.failed = ProgramFailure(f"workload {declared.name}", sentence, error)
            self._stage.writes.mark(self.failed.promise)

    def stop(self) -> None:
        """Let the current run of the workload finish, and start no further one."""
        self._stopping = True

    @property
    def has_worked(self) -> bool:
        """Whether the client completed a run or, without ever raising, at least one operation."""
        return bool(self.runs) or (
            not self._has_raised and self._stage.history.has_succeeded_since(self.name, 0)
        )

    @property
    def ended(self) -> bool:
        """Whether the client was stopped and its last run has finished."""
        return self._stopping and not self.running


def _ungrouped(error: BaseException) -> list[BaseException]:
    """Return the exceptions that a group contains at any depth, or else `error` alone."""
    if isinstance(error, BaseExceptionGroup):
        return [leaf for each in error.exceptions for leaf in _ungrouped(each)]
    return [error]
