"""The settings of a run of `coterie sim`."""

from __future__ import annotations

from dataclasses import dataclass

__all__ = ["Trial"]


@dataclass(frozen=True, kw_only=True, slots=True)
class Trial:
    """How an app is run; the same for all universes."""

    app: str
    """`module:attribute`."""
    nodes: int = 3
    edges: int = 0
    sync: str = ""
    """What each edge subscribes to. `{name}` stands for its name."""
    duration_s: float = 60.0
    """How long faults happen, in virtual seconds."""
    is_length_drawn: bool = False
    """Whether each universe draws how much of `duration_s` it takes."""
    intensity: int = 1
    """How many times as many faults at random times as usual. Without `faults`, a universe may draw more."""
    settle_s: float = 60.0
    """How long pending operations may take to end after the faults."""
    faults: tuple[str, ...] | None = None
    """The classes of faults; None lets each universe draw some."""
    weak: tuple[str, ...] = ()
    """The weaknesses of the engine; see `standin.Weakness`."""
    judges: str = ""
    """The name of a module whose `PLUGIN` makes further checks in each universe."""
    old: tuple[str, ...] = ()
    """The folders in which an old version of the program is found under the same name. If there are any, each
    universe is a rolling upgrade from that version."""
    old_name: str = ""
    """How the old version is named on the command line, to repeat a universe."""
