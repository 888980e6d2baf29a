"""`coordinated:ticking` with ticks that each node decides by itself."""

from coordinated import ticking as app
from safeguards import switch_off

__all__ = ["app"]

switch_off("ticks: one node decides")
