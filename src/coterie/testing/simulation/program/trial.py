"""The settings of a run of `coterie sim`."""

from dataclasses import dataclass

from ..nodes import SHORT_LEASE_S


@dataclass(frozen=True, kw_only=True, slots=True)
class Trial:
    """The settings that all simulations of one `coterie sim` command share."""

    app: str
    """The import name of the app, as `module:attribute`."""
    nodes: int = 3
    edges: int = 0
    sync: str = ""
    """The `MAP=PREFIX` subscriptions of each edge node. `{name}` stands for the edge's name."""
    duration_s: float = 60.0
    """How long faults happen, in virtual seconds."""
    is_length_drawn: bool = False
    """Whether each simulation picks a random length, with `duration_s` as the maximum."""
    intensity: int = 1
    """A multiplier for the number of randomly timed faults. Without `faults`, it is only a minimum."""
    settle_s: float = 60.0
    """How long pending operations may take to end after the faults."""
    lease_s: float = SHORT_LEASE_S
    """The lease of nodes and clients. Each simulation picks its own."""
    faults: tuple[str, ...] | None = None
    """The fault classes to inject. With None, each simulation picks a random subset."""
    weak: tuple[str, ...] = ()
    """The anomalies that the simulated engine shows, such as stale reads. See `standin.Weakness`."""
    checks: str = ""
    """The name of a module whose `PLUGIN` makes further checks in each universe."""
    old: tuple[str, ...] = ()
    """The folders in which an old version of the program is found under the same name. If there are any, each
    universe is a rolling upgrade from that version."""
    old_name: str = ""
    """The argument of `--from`, for printing the command that reproduces a simulation."""
