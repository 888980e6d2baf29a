"""Runs one universe, which is one run of a scenario with one tape, and determines its verdict.

    result = run_universe(scenario, UniverseRequest(seed=7))

A scenario is a coroutine function that takes the `World`. It passes if it returns. An `AssertionError` or a
`Violation` counts as a broken promise. `Inconclusive` does not count as a pass. Any other exception counts as
a crash of the application or of the scenario.

`forks` runs each universe in its own process, and `fork_server` makes universes reproducible on any machine.
"""

import contextlib
import enum
import gc
import sys
import time
import traceback
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass, field
from datetime import timedelta
from types import FrameType
from typing import TYPE_CHECKING, Any

from coterie._core.ranges import in_seconds
from coterie.errors import Outcome

from ..errors import ProcessFailed, SimulationError, without_simulator
from ..host.seal import is_sealed
from ..loop.tasks import describe_waiting
from ..network.links import Conditions
from ..storms import Fired
from ..tape import Edits, Tape
from ..trace import TraceEvent
from ..world import World
from . import stable_hash

Scenario = Callable[[World], Coroutine[Any, Any, object]]

HUNG = "the universe did not end in time: look for an infinite loop or a blocking call"


class Violation(SimulationError):
    """A promise was broken. `promise` names it, and `witness` is the evidence as a string."""

    code = "simulation_violation"
    default_outcome = Outcome.UNKNOWN

    def __init__(self, message: str, *, promise: str = "", witness: str = "") -> None:
        super().__init__(message)
        self.promise = promise
        self.witness = witness


class Inconclusive(SimulationError):
    """The promises could not be checked: a checker ran out of budget or had too little evidence."""

    code = "simulation_inconclusive"


class Verdict(enum.StrEnum):
    """The outcome of a universe."""

    OK = "ok"
    VIOLATED = "violated"
    """A promise was broken."""
    CRASHED = "crashed"
    """The application or the scenario failed in another way, hung, or attempted a refused operation."""
    INCONCLUSIVE = "inconclusive"


@dataclass(frozen=True, kw_only=True, slots=True)
class UniverseSettings:
    """The settings that all universes of a run share."""

    conditions: Conditions = field(default_factory=Conditions)
    private: tuple[str, ...] = ()
    """The modules of which each host gets its own copy."""
    max_time_s: float = 3600.0
    """How much virtual time a universe may take."""
    max_events: int = 20_000_000
    timeout_s: float = 60.0
    """A universe is killed after this much CPU time, or five times as much real time."""

    if TYPE_CHECKING:  # The constructor also takes a `timedelta`, and stores its seconds.

        def __init__(
            self,
            *,
            conditions: Conditions = ...,
            private: tuple[str, ...] = ...,
            max_time_s: float | timedelta = ...,
            max_events: int = ...,
            timeout_s: float | timedelta = ...,
        ) -> None: ...

    def __post_init__(self) -> None:
        object.__setattr__(self, "max_time_s", in_seconds(self.max_time_s))
        object.__setattr__(self, "timeout_s", in_seconds(self.timeout_s))


@dataclass(frozen=True, kw_only=True, slots=True)
class UniverseRequest:
    """A request to run one universe. `record` is how many of the latest events to retain for a diagram."""

    seed: int
    edits: Edits = field(default_factory=Edits)
    record: int = 0


@dataclass(frozen=True, kw_only=True, slots=True)
class Result:
    """The result of a universe. It can be pickled."""

    seed: int
    edits: Edits
    verdict: Verdict
    message: str = ""
    """What went wrong, in a sentence."""
    promise: str = ""
    """The broken promise or the error's type. Shrinking only accepts universes with the same value."""
    detail: str = ""
    """The evidence for the broken promise, or a traceback."""
    digest: str = ""
    """The hash of everything that happened."""
    fired: tuple[Fired, ...] = ()
    """The faults that happened, in order."""
    time_s: float = 0.0
    """How much virtual time passed."""
    events: int = 0
    cpu_s: float = 0.0
    labels: tuple[str, ...] = ()
    """The names of the random streams that the simulation drew from."""
    output: str = ""
    """The application's printed output, possibly only its last part."""
    record: tuple[TraceEvent, ...] = ()
    is_sealed: bool = True
    """Whether the kernel kept C libraries from reaching real servers.

    If not, only known ones were blocked.
    """
    value: Any = field(default=None, compare=False)
    """What the scenario returned, if it can be pickled."""


def run_universe(
    scenario: Scenario,
    request: UniverseRequest,
    settings: UniverseSettings | None = None,
    *,
    on_world: Callable[[World], object] = lambda _: None,
) -> Result:
    """Run one universe in this process. An exception from the scenario determines the verdict.

    `on_world` is called with the world before the scenario starts.
    """
    settings = settings or UniverseSettings()
    stable_hash.restart()
    world = World(
        Tape(request.seed, request.edits),
        conditions=settings.conditions,
        private=settings.private,
        max_events=settings.max_events,
        max_time_s=settings.max_time_s,
        record=request.record,
    )
    on_world(world)
    began = time.process_time()
    verdict = Verdict.OK
    judged: dict[str, str] = {}
    value = None
    with contextlib.closing(world), _deterministic_collection():
        try:
            value = world.run(scenario)
        except KeyboardInterrupt:
            raise
        except BaseException as error:  # noqa: BLE001 - a universe is judged by what it raises
            verdict, judged = _judge(error)
            if world.loop.refusals and judged["detail"]:
                judged["detail"] += f"\nThe simulator refused an operation: {world.loop.refusals[0]}\n"
        return result_of(world, request, verdict, cpu_s=time.process_time() - began, value=value, **judged)


def result_of(world: World, request: UniverseRequest, verdict: Verdict, **more: Any) -> Result:
    """Build the result of a universe from the state of its world."""
    fired = (each for storm in world.storms for each in storm.fired)
    return Result(
        seed=request.seed,
        edits=request.edits,
        verdict=verdict,
        digest=world.digest(),
        fired=tuple(sorted(fired, key=lambda each: each.at_s)),
        time_s=world.time,
        events=world.loop.events,
        labels=world.tape.labels,
        record=tuple(world.trace.events),
        is_sealed=is_sealed(),
        **more,
    )


def result_of_hang(world: World, request: UniverseRequest, frame: FrameType | None) -> Result:
    """Return the result of a hung universe, with its current stack and the places where its tasks wait."""
    thread = world.loop.has_turn
    if thread is not None:
        frame = sys._current_frames().get(thread.ident, frame)
    stack = "".join(traceback.format_stack(frame))
    own = without_simulator(stack).rstrip()
    place = own.splitlines()[-2].strip() if 'File "' in own else "an unknown place"
    return result_of(
        world,
        request,
        Verdict.CRASHED,
        promise="hung",
        message=f"{HUNG}, on {world.loop.scope.name}: {place}",
        detail=f"It was here:\n{own}\n\nThe tasks:\n{describe_waiting(world.loop)}",
    )


@contextlib.contextmanager
def _deterministic_collection() -> Iterator[None]:
    """Disable garbage collection during a universe, since the tape does not control when finalizers run."""
    enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if enabled:
            gc.enable()


def _judge(error: BaseException) -> tuple[Verdict, dict[str, str]]:
    trace = "".join(traceback.format_exception(error))
    if isinstance(error, ProcessFailed) and isinstance(error.__cause__, (AssertionError, SimulationError)):
        error = error.__cause__  # An assertion that fails on a host counts as a failure of the scenario.
    if isinstance(error, Violation):
        promise = error.promise or "promise"
        detail = error.witness or trace
        return Verdict.VIOLATED, {"message": str(error), "promise": promise, "detail": detail}
    if isinstance(error, AssertionError):
        where = traceback.extract_tb(error.__traceback__)[-1]
        text = str(error).strip().partition("\n")[0] or where.line or "an assertion"
        promise = f"{where.name}:{where.lineno}"
        return Verdict.VIOLATED, {"message": text, "promise": promise, "detail": trace}
    verdict = Verdict.INCONCLUSIVE if isinstance(error, Inconclusive) else Verdict.CRASHED
    name = type(error).__name__
    return verdict, {"message": f"{name}: {error}", "promise": name, "detail": trace}
