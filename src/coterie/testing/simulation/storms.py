"""Plans and runs storms, which are periods of random fault injection.

The faults of a storm are planned before it begins. Each draws from its own stream, `fault/<n>`, so one
can be removed without changing the others.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta

from coterie._core.ranges import in_seconds

from .loop.loop import VirtualLoop
from .tape import Tape

Undo = Callable[[], object]


@dataclass(frozen=True, slots=True)
class Injected:
    """The result of injecting a fault: a description for reports, and a function that undoes the fault."""

    what: str
    undo: Undo | None = None


@dataclass(frozen=True, slots=True)
class Fault:
    """One planned fault. It begins `at_s` seconds after fault injection starts, and lasts `duration_s`."""

    label: str
    """The label of the fault's random stream. Shrinking removes the fault by editing that stream."""
    kind: str
    at_s: float
    duration_s: float


@dataclass(frozen=True, slots=True)
class Fired:
    """A fault that happened."""

    label: str
    kind: str
    at_s: float
    duration_s: float
    """How long the fault lasted, or 0 for an instantaneous fault such as a connection reset."""
    what: str

    def __str__(self) -> str:
        lasting = f", for {self.duration_s:.3f} s" if self.duration_s else ""
        return f"at {self.at_s:.3f} s{lasting}: {self.what}"


@dataclass(frozen=True, slots=True)
class Plan:
    """The faults of one period of fault injection, sorted by their start time."""

    faults: tuple[Fault, ...]

    @classmethod
    def draw(
        cls, tape: Tape, classes: Sequence[str], duration_s: float, *, most: int = 12, name: str = "fault"
    ) -> Plan:
        """Draw up to `most` faults of `classes` within `duration_s`. Their labels are `<name>/<index>`."""
        if not classes:
            return cls(())
        count = tape._stream(f"{name}s").below(most + 1)
        faults = []
        for index in range(count):
            label = f"{name}/{index}"
            stream = tape._stream(label)
            if stream.fraction() is None:
                continue  # Shrinking has removed this fault.
            kind = stream.choose(classes)
            at_s = stream.uniform(0.0, duration_s)
            lasts_s = min(stream.spread(0.2, max(0.4, duration_s / 3), calm=1.0), duration_s - at_s)
            faults.append(Fault(label, kind, at_s, lasts_s))
        return cls(tuple(sorted(faults, key=lambda fault: fault.at_s)))


class Storm:
    """A period of fault injection. Calls `inject` for each planned fault at its time, and undoes it later."""

    def __init__(self, loop: VirtualLoop, plan: Plan, inject: Callable[[Fault], Injected | None]) -> None:
        """Only Coterie calls this constructor."""
        self.plan = plan
        self.fired: list[Fired] = []
        self._loop = loop
        self._inject = inject
        self._undo: dict[str, Undo] = {}
        self._timers = [loop.call_in_world(loop.time() + each.at_s, self._fire, each) for each in plan.faults]

    def _fire(self, fault: Fault) -> None:
        injected = self._inject(fault)
        if injected is None:
            return
        if injected.undo is None:
            self.note(fault.label, fault.kind, injected.what, 0.0)
        else:
            self.note(fault.label, fault.kind, injected.what, fault.duration_s)
            self.undo_after(fault.label, fault.duration_s, injected.undo)

    def note(self, label: str, kind: str, what: str, lasts_s: float | timedelta) -> None:
        """Record a fault that happens now."""
        lasts_s = in_seconds(lasts_s)
        loop = self._loop
        now = self._loop.time()
        self.fired.append(Fired(label, kind, now, lasts_s, what))
        loop.trace.mark(now, loop.world.name, "fault", fault=kind, what=what, duration_s=lasts_s)

    def undo_after(self, label: str, lasts_s: float | timedelta, undo: Undo) -> None:
        """Undo a fault after `lasts_s`, or earlier if `end` is called."""
        lasts_s = in_seconds(lasts_s)
        self._undo[label] = undo
        self._timers.append(self._loop.call_in_world(self._loop.time() + lasts_s, self._heal, label))

    def _heal(self, label: str) -> None:
        undo = self._undo.pop(label, None)
        if undo is not None:
            undo()

    def end(self) -> None:
        """Undo the active faults, and cancel the faults that have not begun. Idempotent."""
        for timer in self._timers:
            timer.cancel()
        self._timers.clear()
        for label in list(self._undo):
            self._heal(label)
