"""The classic mistakes, one in each file. A rule that is not sure says nothing."""

from .caches import caches_that_coordinate
from .circles import circles
from .clocks import clocks_in_workflows
from .loops import calls_in_loops
from .maps import maps_that_only_grow
from .memory import state_in_memory
from .retries import multiplied_retries

__all__ = ["RULES"]

RULES = (
    circles,
    state_in_memory,
    multiplied_retries,
    clocks_in_workflows,
    calls_in_loops,
    caches_that_coordinate,
    maps_that_only_grow,
)
