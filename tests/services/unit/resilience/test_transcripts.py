"""Golden transcripts: what the pure machines decide, step by step, as one can read and discuss it.

Each line is a time, what happens, and after `->` what the machine says.
"""

from collections.abc import Callable

import pytest

from coterie.services.resilience import (
    Gcra,
    QueueConfig,
    Rate,
    RetryBudget,
    RetryBudgetConfig,
)
from coterie.services.resilience.queue import AdmissionQueue

pytestmark = pytest.mark.ci

Step = Callable[[float, list[str]], str]
MACHINES: dict[str, tuple[Callable[[], Step], str]] = {}


def transcript(text: str) -> Callable[[Callable[[], Step]], None]:
    def register(machine: Callable[[], Step]) -> None:
        MACHINES[machine.__name__] = machine, text

    return register


@transcript("""
0.0  repeat x3      -> yes yes no     what is saved is two
0.0  calls 20       -> 2.0 saved      a tenth of them, at most the burst
0.0  repeat x3      -> yes yes no
0.0  calls 5        -> 0.5 saved
1.0  repeat x1      -> yes            half from the calls, half from the floor
1.0  repeat x1      -> no
9.0  repeat x3      -> yes yes no     the floor saves up no more than the burst
""")
def retry_budget() -> Step:
    budget = RetryBudget(RetryBudgetConfig(ratio=0.1, floor_per_s=0.5, burst=2))

    def step(now: float, words: list[str]) -> str:
        if words[0] == "calls":
            for _ in range(int(words[1])):
                budget.attempt()
            return f"{budget.saved:.1f} saved"
        return " ".join("yes" if budget.spend(now) else "no" for _ in range(int(words[1][1:])))

    return step


@transcript("""
0.00 add a 1        -> waits
0.01 add b 1        -> waits
0.02 add c 3        -> waits
0.03 add d 3        -> turned away    the queue is full, and nobody waits who matters less
0.04 add e 0        -> waits, c out   the more important takes the place of the least important
0.05 take           -> e              the important first
0.05 take           -> a              then the one that came first
0.09 add f 1        -> waits
0.10 take           -> f              not empty for a tenth of a second: now the newest first
0.11 expire         -> b              and nobody waits longer than 5 ms
0.12 take           -> nobody
0.20 add g 1        -> waits
0.29 expire         -> nobody         it was empty: patient again
0.31 expire         -> g
""")
def admission_queue() -> Step:
    queue = AdmissionQueue[str](QueueConfig(length=3, target_s=0.005, interval_s=0.1))

    def step(now: float, words: list[str]) -> str:
        if words[0] == "add":
            place, displaced = queue.add(words[1], int(words[2]), now)
            if place is None:
                return "turned away"
            return "waits" if displaced is None else f"waits, {displaced.item} out"
        taken = queue.expire(now) if words[0] == "expire" else [queue.take(now)]
        return " ".join(each.item for each in taken if each is not None) or "nobody"

    return step


@transcript("""
0.0  take 3         -> 0.00
0.0  take 1         -> 0.50           in half a second
0.2  take 1         -> 0.30
0.5  take 1         -> 0.00
0.5  take 4         -> inf            more than the burst, never
9.0  take 3         -> 0.00           no more than the burst is saved up
9.0  take 2         -> 1.00
""")
def gcra() -> Step:
    machine = Gcra(Rate(rate=2, per=1.0, burst=3))
    return lambda now, words: f"{machine.wait_s(now, float(words[1])):.2f}"


@pytest.mark.parametrize("name", MACHINES)
def test_the_transcript(name: str) -> None:
    machine, text = MACHINES[name]
    step = machine()
    for line in text.strip().splitlines():
        happens, _, says = line.partition("->")
        now, *words = happens.split()
        says = says.strip()
        expected = says.split("  ")[0]
        assert step(float(now), words) == expected, line
