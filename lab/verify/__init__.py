"""Puts real engines under load and faults, and checks what clients saw against what the engines promise.

    report = await verify(VerifyConfig(engine="etcd", faults=("kill", "pause"), time_s=30, seed=7))
    print(report.exit_code(), [str(j.standing) for j in report.judgements])

The method is Jepsen's. Start reading at `verify.py`, which goes through these steps:

1. `systems` starts the engine under test, and `plan.py` derives the faults from the seed.
2. `run.py` lets clients perform the `workloads` on a `Target` and record a history, while `nemesis.py`
   injects the faults. Then it heals the system, and every client reads all data once more.
3. `judge.py` checks each history with a model of `coterie.testing.history`. The engine's declared guarantees
   (`guarantees.py`) decide whether a violation is a bug, and `report.py` holds the results.

See docs/contributing/lab.md.
"""

from .config import VerifyConfig
from .judge import Judgement, Standing
from .plan import CLASSES, DEFAULT_CLASSES, Fault, plan_faults
from .report import Report
from .run import Run
from .systems import System, system_for
from .verify import verify
from .workloads import WORKLOADS

__all__ = [
    "CLASSES",
    "DEFAULT_CLASSES",
    "WORKLOADS",
    "Fault",
    "Judgement",
    "Report",
    "Run",
    "Standing",
    "System",
    "VerifyConfig",
    "plan_faults",
    "system_for",
    "verify",
]
