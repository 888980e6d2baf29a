"""The configuration of a run."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated

from coterie._core.ranges import DAY_S, Range, check_fields
from coterie.errors import InvalidArgument

from .plan import CLASSES, DEFAULT_CLASSES
from .workloads import DEFAULT_WORKLOADS, WORKLOADS


@dataclass(frozen=True, kw_only=True, slots=True)
class VerifyConfig:
    """The options of `python -m lab verify`. Raises `InvalidArgument` for an invalid one."""

    engine: str
    """The name of an engine to start, two such as `postgres+kafka`, or the URL of one that runs already."""
    members: int = 3
    workloads: tuple[str, ...] = DEFAULT_WORKLOADS
    """The names of the workloads to run. Any that the engine does not support is skipped."""
    faults: tuple[str, ...] = DEFAULT_CLASSES
    """The kinds of faults to inject. Any that the engine does not support is skipped."""
    time_s: Annotated[float, Range(1, DAY_S, error=InvalidArgument)] = 60.0
    """How long clients work and faults happen. Starting, healing and the last reads come on top."""
    clients: Annotated[int, Range(1, 64, error=InvalidArgument)] = 8
    rate_per_s: Annotated[float, Range(0.1, 1000, error=InvalidArgument)] = 10.0
    """How many actions each client of each workload begins in a second, at most."""
    seed: int = 0
    settings: Mapping[str, str] = field(default_factory=dict)
    """Settings of the engine, by its own names."""
    recovery_s: Annotated[float, Range(above=0, error=InvalidArgument)] = 30.0
    """How long each client has to succeed again after the last fault."""

    def __post_init__(self) -> None:
        if self.members not in {1, 3}:
            raise InvalidArgument(f"members is 1 or 3, not {self.members}")
        _check_names(self.workloads, WORKLOADS, "workload")
        if not self.workloads:
            raise InvalidArgument("no workload is asked for", hint=f"there are {', '.join(WORKLOADS)}")
        _check_names(self.faults, CLASSES, "class of faults")
        check_fields(self)


def _check_names(names: tuple[str, ...], known: Mapping[str, object], what: str) -> None:
    for name in names:
        if name not in known:
            raise InvalidArgument(f"there is no {what} {name!r}", hint=f"there are {', '.join(known)}")
    if len(set(names)) < len(names):
        raise InvalidArgument(f"a {what} is named twice: {', '.join(names)}")
