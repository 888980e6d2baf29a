"""Plans the faults of a run from its seed: which, when, and at which member. Pure.

The plan is repeatable. What the operating system and the engine make of it is not.
"""

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

CLASSES = {
    "kill": "SIGKILL of a member, which is started again on its data",
    "pause": "SIGSTOP of a member, and SIGCONT",
    "partition": "a member is cut off: from the others, in one direction, or from the clients",
    "restart": "a member is stopped in its orderly way and started again",
    "failover": "the primary is cut off, killed, and a replica promoted, if the engine elects none",
}
"""The classes of faults, and what each does."""
DEFAULT_CLASSES = ("kill", "pause", "partition", "restart")

_CUTS = ("alone", "one-way", "from-clients")
_CALM_S = 2.0
_FAULT_S = (1.0, 4.0)
_PAUSE_S = (1.0, 3.0)
_LEADER_SHARE = 0.6
"""The share of faults that aim at the leader of that moment."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Fault:
    """A planned fault. It begins `at_s` seconds into the run, or later if the one before it takes long."""

    kind: str
    at_s: float
    duration_s: float
    aim: str
    """The member that the fault hits: `leader`, or the index of a member as text."""
    cut: str = ""
    """How a partition cuts the member off: `alone`, `one-way` or `from-clients`. Empty for other faults."""

    def __str__(self) -> str:
        whom = "the leader" if self.aim == "leader" else f"member {self.aim}"
        how = f" ({self.cut})" if self.cut else ""
        return f"{self.kind} of {whom}{how}"


def random_for(seed: int, *names: object) -> random.Random:
    """Return the random numbers of one part of a run, independent of all other parts."""
    return random.Random(":".join(map(str, (seed, *names))))  # noqa: S311 - a plan, no secret


def plan_faults(seed: int, kinds: Sequence[str], *, time_s: float, members: int) -> tuple[Fault, ...]:
    """Return the faults of a run of `time_s`. Each kind comes once before any comes again.

    Short runs have shorter faults. The beginning and the end are calm.
    """
    if not kinds:
        return ()
    return tuple(_faults(random_for(seed, "faults"), kinds, time_s, members))


def _faults(rng: random.Random, kinds: Sequence[str], time_s: float, members: int) -> Iterator[Fault]:
    scale = min(1.0, max(0.2, time_s / 25))
    at_s = min(_CALM_S, time_s / 8)
    last_s = time_s - at_s
    order: list[str] = []
    while True:
        if not order:
            order = rng.sample(list(kinds), len(kinds))
        kind = order.pop()
        duration_s = rng.uniform(*_FAULT_S) * scale
        aim = "leader"
        if members != 1 and rng.random() >= _LEADER_SHARE:
            aim = str(rng.randrange(members))
        cut = ""
        if kind == "partition":
            cut = rng.choice(_CUTS)
            if members == 1:
                cut = "from-clients"
        if kind == "failover":
            aim = "leader"
        if at_s + duration_s > last_s:
            return
        yield Fault(
            kind=kind,
            at_s=round(at_s, 3),
            duration_s=round(duration_s, 3),
            aim=aim,
            cut=cut,
        )
        at_s += duration_s + rng.uniform(*_PAUSE_S) * scale
