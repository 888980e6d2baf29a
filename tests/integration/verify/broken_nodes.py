"""The program of the workload `workflows` with the safeguard taken away that `MUTANT` names."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from coterie.testing.verify.systems.node import app

sys.path.append(str(Path(__file__).parents[2]))

from safeguards import switch_off

__all__ = ["app"]

switch_off(os.environ["MUTANT"])
# A node that checks whether it still owns a run would hide a missing fence most of the time.
switch_off("workflows: asking who owns a run")
switch_off("workflows: interrupting lost runs")
switch_off("asking a run's last node")
