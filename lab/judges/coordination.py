"""Checks the recorded history of locks and schedules. Does no I/O.

* Tokens of a lock, a semaphore or an election are unique, and rise from one acquisition to the next.
* By the Store's own view, there are never more holders than a lock allows.
* Only the host that was granted a fencing token writes with it: at most one leader acts per token.
* A tick is run once for each attempt, not after its run is over, and with `crashed="leave"` once.
"""

from collections.abc import Iterator

from coterie.testing.history import MODELS
from coterie.testing.simulation.program.checks.broken import BrokenPromise
from coterie.testing.simulation.program.recording.entries import LockAcquisition, TickRun
from coterie.testing.simulation.program.recording.history import SimulationHistory


def judge_coordination(history: SimulationHistory) -> Iterator[BrokenPromise]:
    """Yield each violation of the guarantees of locks and schedules."""
    yield from _locks(history)
    yield from _ticks(history)


def _named(path: str | None) -> str:
    """Return `lock/counter` as `the lock 'counter'`."""
    kind, _, name = str(path).partition("/")
    return f"the {kind} {name!r}"


def _locks(history: SimulationHistory) -> Iterator[BrokenPromise]:
    for given in history.acquired:
        if given.beside:
            hosts = ", ".join(sorted(each.host for each in given.beside))
            yield BrokenPromise(
                "locks",
                f"{given.noted.host} was given {_named(given.noted.key)} while {hosts} held it",
                (*(each.interval() for each in given.beside), given.noted.interval()),
            )
    # Holders were counted above, by the Store's own view. A former holder may not know yet that it is one.
    verdict = MODELS["mutex"].decide([given.noted.interval() for given in history.acquired], mode="fenced")
    if not verdict.ok:
        yield BrokenPromise(
            "locks",
            f"the tokens of {_named(verdict.witness[0].key)} are not right: {verdict.sentence}",
            verdict.witness,
            verdict.status == "inconclusive",
        )
    yield from _holders_write(history)


def _holders_write(history: SimulationHistory) -> Iterator[BrokenPromise]:
    holders: dict[tuple[str | None, int], LockAcquisition] = {
        (given.fence, given.token): given for given in history.acquired
    }
    for write in history.fenced:
        holder = holders.get((write.fence.name, write.fence.token))
        if holder is not None and holder.noted.host != write.noted.host:
            yield BrokenPromise(
                "locks",
                f"{write.noted.host} wrote with the token {write.fence.token} of {_named(holder.noted.key)}, "
                f"which {holder.noted.host} was given",
                (holder.noted.interval(), write.noted.interval()),
            )


def _is_retry(ran: TickRun, before: TickRun) -> bool:
    """Return whether a tick was claimed and tried again after it had failed."""
    failed = before.noted.error is not None and before.noted.end < ran.noted.start
    return failed and ran.token > before.token


def _ticks(history: SimulationHistory) -> Iterator[BrokenPromise]:
    latest: dict[tuple[str, float, int], TickRun] = {}
    for ran in history.ran:
        name = ran.noted.key or ""
        attempt_number = ran.attempt if ran.again else 1
        attempt = (name, ran.due, attempt_number)
        other = latest.get(attempt)
        latest[attempt] = ran
        if other is not None and not _is_retry(ran, other):
            yield BrokenPromise(
                "schedules",
                f"{other.noted.host} and {ran.noted.host} both ran {name!r} for the tick {ran.due:.3f}",
                (other.noted.interval(), ran.noted.interval()),
            )
        over = history.over.get((name, ran.due))
        if over is not None and ran.token > over:
            yield BrokenPromise(
                "schedules",
                f"{ran.noted.host} ran {name!r} for the tick {ran.due:.3f}, whose run was over",
                (ran.noted.interval(),),
            )
