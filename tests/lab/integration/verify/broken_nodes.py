"""The program of the workload `workflows` on nodes that forget their journals."""

import sys
from pathlib import Path

from lab.verify.systems.node import app

sys.path.append(str(Path(__file__).parents[3]))

from safeguards import switch_off

__all__ = ["app"]

switch_off("journal")
