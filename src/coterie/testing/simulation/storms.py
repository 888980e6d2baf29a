"""Storms: which faults happen when, as the tape decides.

The faults of a storm are planned before it begins. Each draws from its own stream, `fault/<n>`, so one
can be removed without changing the others.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from .loop.loop import VirtualLoop
from .tape import Tape

__all__ = ["Fault", "Fired", "Injected", "Plan", "Storm"]

Undo = Callable[[], object]


@dataclass(frozen=True, slots=True)
class Injected:
    """What a fault did: a sentence for people, and how to undo it."""

    what: str
    undo: Undo | None = None


@dataclass(frozen=True, slots=True)
class Fault:
    """One planned fault. It begins `at_s` seconds after its storm and lasts `duration_s`."""

    label: str
    """The stream that it draws from. If an edit makes the stream calm, the fault does not happen."""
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
    """How long it lasted; 0 for a fault of a moment, such as a reset."""
    what: str

    def __str__(self) -> str:
        lasting = f", for {self.duration_s:.3f} s" if self.duration_s else ""
        return f"at {self.at_s:.3f} s{lasting}: {self.what}"


@dataclass(frozen=True, slots=True)
class Plan:
    """All faults of a storm, in the order of their time."""

    faults: tuple[Fault, ...]

    @classmethod
    def draw(
        cls, tape: Tape, classes: Sequence[str], duration_s: float, *, most: int = 12, name: str = "fault"
    ) -> Plan:
        """Draw up to `most` faults of `classes` within `duration_s`; `name` begins their labels."""
        if not classes:
            return cls(())
        count = tape.stream(f"{name}s").below(most + 1)
        faults = []
        for index in range(count):
            label = f"{name}/{index}"
            stream = tape.stream(label)
            if stream.fraction() is None:
                continue  # It was edited away.
            kind = stream.choose(classes)
            at_s = stream.uniform(0.0, duration_s)
            lasts_s = min(stream.spread(0.2, max(0.4, duration_s / 3), calm=1.0), duration_s - at_s)
            faults.append(Fault(label, kind, at_s, lasts_s))
        return cls(tuple(sorted(faults, key=lambda fault: fault.at_s)))


class Storm:
    """Lets `inject` bring about each fault of a plan at its time, and undoes them."""

    def __init__(self, loop: VirtualLoop, plan: Plan, inject: Callable[[Fault], Injected | None]) -> None:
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
        self.note(fault.label, fault.kind, injected.what, 0.0 if injected.undo is None else fault.duration_s)
        if injected.undo is not None:
            self.undo_after(fault.label, fault.duration_s, injected.undo)

    def note(self, label: str, kind: str, what: str, lasts_s: float) -> None:
        """Record a fault that happens now."""
        loop, now = self._loop, self._loop.time()
        self.fired.append(Fired(label, kind, now, lasts_s, what))
        loop.trace.mark(now, loop.world.name, "fault", fault=kind, what=what, duration_s=lasts_s)

    def undo_after(self, label: str, lasts_s: float, undo: Undo) -> None:
        """Undo a fault after `lasts_s`, or when the storm ends."""
        self._undo[label] = undo
        self._timers.append(self._loop.call_in_world(self._loop.time() + lasts_s, self._heal, label))

    def _heal(self, label: str) -> None:
        undo = self._undo.pop(label, None)
        if undo is not None:
            undo()

    def end(self) -> None:
        """Undo the faults that still last, and cancel the others. Idempotent."""
        for timer in self._timers:
            timer.cancel()
        self._timers.clear()
        for label in list(self._undo):
            self._heal(label)
