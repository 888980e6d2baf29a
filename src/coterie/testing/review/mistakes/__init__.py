"""The classic mistakes, one in each file. A rule that is not sure says nothing.

Extensions add their own rules through `Support.findings`.
"""

from .caches import caches_that_coordinate
from .circles import circles
from .clocks import clocks_in_workflows
from .loops import calls_in_loops
from .maps import maps_that_only_grow
from .memory import state_in_memory

__all__ = ["RULES"]

RULES = (
    circles,
    state_in_memory,
    clocks_in_workflows,
    calls_in_loops,
    caches_that_coordinate,
    maps_that_only_grow,
)
