"""The program of the workload `workflows` with the safeguard taken away that `MUTANT` names."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from coterie.testing.verify.systems.node import app
from coterie.work.workflows import Runner
from coterie.work.workflows.run import Run

sys.path.append(str(Path(__file__).parents[2] / "simulation" / "workflows"))

from workflow_scenarios import MUTANTS

__all__ = ["app"]

mutate, _ = MUTANTS[os.environ["MUTANT"]]
mutate()


async def _unaware(*_: object) -> None:
    """A node that checks whether it still owns a run would hide a missing fence most of the time."""


Run.check_owned = Runner._stop_if_replaced = _unaware  # type: ignore[assignment,method-assign]
