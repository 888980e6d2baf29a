"""The rules that detect classic design mistakes.

Each rule recognises only the obvious form of its mistake, and reports nothing when in doubt. Extensions add
their own rules through `Support.findings`. A rule is a function that takes the `ReviewedProgram` and yields
`DesignFinding`s; `cycles` is a short example.
"""

from .caches import caches_that_coordinate
from .chains import long_chains
from .clocks import clocks_in_workflows
from .cycles import call_cycles
from .locks import needless_locks, shared_bottlenecks
from .loops import calls_in_loops
from .maps import maps_that_only_grow
from .memory import state_in_memory
from .network import calls_without_timeouts, retry_loops
from .writes import reads_before_writes, writes_by_wall_clock

__all__ = ["RULES"]

RULES = (
    call_cycles,
    state_in_memory,
    clocks_in_workflows,
    calls_in_loops,
    caches_that_coordinate,
    maps_that_only_grow,
    long_chains,
    needless_locks,
    shared_bottlenecks,
    calls_without_timeouts,
    retry_loops,
    reads_before_writes,
    writes_by_wall_clock,
)
