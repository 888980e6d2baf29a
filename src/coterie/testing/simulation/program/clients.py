"""The clients of a universe: each runs its workload again and again until it is told to stop."""

from __future__ import annotations

import asyncio
import random
import traceback
from dataclasses import dataclass
from typing import Any

from ....errors import CoterieError
from ....kernel.synchronous import as_async
from ....node import App
from ....node.trials import Workload
from ..errors import without_simulator
from ..nodes import connected
from ..universes.universe import Violation
from .stage import Stage

__all__ = ["Client", "Failed", "raise_failure"]


@dataclass(slots=True)
class Failed:
    """An exception of the program other than Coterie's own errors, kept until the universe is judged."""

    promise: str
    sentence: str
    error: BaseException


def raise_failure(failed: Failed | None) -> None:
    """Raise a failure, if there is one, as a broken promise."""
    if failed is not None:
        trace = without_simulator("".join(traceback.format_exception(failed.error)))
        raise Violation(failed.sentence, promise=failed.promise, witness=trace)


class Client:
    """One client of one workload, on a host of its own."""

    def __init__(self, stage: Stage, index: int, number: int) -> None:
        declared = stage.app.workloads[index]
        self.name: str = f"{declared.name.replace('_', '-')}-{number + 1}"
        self.runs: int = 0
        """How many runs of the workload were completed."""
        self.tolerated: int = 0
        """How many ended with an error of Coterie, or one that the app declares."""
        self.failed: Failed | None = None
        self.running: bool = False
        """Whether a run is under way."""
        self._stage = stage
        self._workload = declared.name
        self._number = number
        self._stopping = False

    async def main(self) -> None:
        """The main coroutine of its host."""
        stage = self._stage
        async with connected(stage.engine, stage.trial.app, watch=stage.watch(self.name, client=True)) as app:
            declared = next((each for each in app.workloads if each.name == self._workload), None)
            if declared is None:
                return  # This host runs an old version of the program, which has no such users.
            await asyncio.sleep(random.random() * declared.pause_s)  # noqa: S311 - the host's own
            while not self._stopping:
                await self._once(app, declared)
                if self.failed is not None:
                    return
                await asyncio.sleep(random.random() * 2 * declared.pause_s)  # noqa: S311

    async def _once(self, app: App, declared: Workload) -> None:
        arguments: tuple[Any, ...] = (self._number,) if declared.numbered else ()
        self.running = True
        try:
            await as_async(declared.function)(*arguments)
            self.runs += 1
        except Exception as error:  # noqa: BLE001 - judged below
            if isinstance(error, CoterieError) or app.errors.find(error) is not None:
                self.tolerated += 1
            else:
                what = f"{type(error).__name__}: {error}" if str(error) else type(error).__name__
                self.failed = Failed(
                    f"workload {declared.name}", f"the client {self.name} met with {what}", error
                )
        finally:
            self.running = False

    def stop(self) -> None:
        """Begin no more runs."""
        self._stopping = True

    @property
    def ended(self) -> bool:
        """Whether it was stopped and its last run is over."""
        return self._stopping and not self.running
