"""The clients of a universe: each runs its workload again and again until it is told to stop."""

from __future__ import annotations

import asyncio
import random
from itertools import count
from typing import Any

from coterie._core.concurrency.synchronous import as_async
from coterie.errors import CoterieError

from ...declarations import SimulationDeclarations, Workload
from ..nodes import connected
from .exceptions import ProgramFailure, described
from .stage import Stage

__all__ = ["WorkloadClient"]

_LEFT_OUT_S = 0.01
"""How long a run takes if it is left out. Time must pass, also for a workload without pauses."""


class WorkloadClient:
    """One client of one workload, on a host of its own."""

    def __init__(self, stage: Stage, index: int, number: int) -> None:
        declared = stage.declared.workloads[index]
        self.name: str = f"{declared.name.replace('_', '-')}-{number + 1}"
        self.runs: int = 0
        """How many runs of the workload were completed."""
        self.workload: str = declared.name
        self.refusal: str = ""
        """The last error of Coterie that has ended a run, and that no fault explains."""
        self.failed: ProgramFailure | None = None
        self.running: bool = False
        """Whether a run is under way."""
        self._stage = stage
        self._has_raised = False
        self._number = number
        self._run_numbers = count()
        """Continues after a restart, so that each run has its own streams of the tape."""
        self._stopping = False

    async def main(self) -> None:
        """The main coroutine of its host."""
        stage = self._stage
        self.running = False  # The previous process may have been killed during a run.
        async with connected(stage.engine, stage.trial.app, watch=stage.watch(self.name, client=True)) as app:
            declared = next(
                (each for each in app.state(SimulationDeclarations).workloads if each.name == self.workload),
                None,
            )
            if declared is None:
                return  # This host runs an old version of the program, which has no such users.
            tape = stage.world.tape
            for number in self._run_numbers:
                # A seed for each run keeps it as it is when shrinking takes others away.
                if (seed := tape.stream(f"pause/{self.name}/{number}").fraction()) is not None:
                    random.seed(f"{stage.workload_seed}/{seed}")
                    now_s, chance = stage.world.time, random.random()  # noqa: S311 - the host's own
                    await asyncio.sleep(
                        stage.beat.pause_s(now_s, declared.pause_s, chance, is_first=not number)
                    )
                await stage.rest.passed()
                if self._stopping:
                    return
                if tape.stream(f"run/{self.name}/{number}").fraction() is None:
                    await asyncio.sleep(_LEFT_OUT_S)
                else:
                    await self._once(declared)
                if self.failed is not None:
                    return

    async def _once(self, declared: Workload) -> None:
        arguments: tuple[Any, ...] = (self._number,) if declared.numbered else ()
        self.running = True
        try:
            await as_async(declared.function)(*arguments)
            self.runs += 1
        except Exception as error:  # noqa: BLE001 - judged below
            self._has_raised = True
            if isinstance(error, CoterieError) and not self._stage.exceptions.is_of_fault(error):
                self.refusal = described(error)
            if not self._stage.exceptions.is_expected(error):
                sentence = f"the client {self.name} met with {described(error)}"
                self.failed = ProgramFailure(f"workload {declared.name}", sentence, error)
                self._stage.writes.mark(self.failed.promise)
        finally:
            self.running = False

    def stop(self) -> None:
        """Begin no more runs."""
        self._stopping = True

    @property
    def has_worked(self) -> bool:
        """Whether a run was completed. A workload without an end has worked if it has got answers."""
        return bool(self.runs) or (not self._has_raised and self._stage.notebook.got_answer(self.name, 0))

    @property
    def ended(self) -> bool:
        """Whether it was stopped and its last run is over."""
        return self._stopping and not self.running
