"""Checks what locks and schedules did. Pure.

* Tokens of a lock, a semaphore or an election are unique, and rise from one acquisition to the next.
* By the Store's own view, there are never more holders than a lock allows.
* A write with a token is made where the token was given: at most one leader acts per token.
* A tick is run once for each attempt, not after its run is over, and with `crashed="leave"` once.
"""

from __future__ import annotations

from collections.abc import Iterator

from coterie.testing.history import MODELS
from coterie.testing.simulation.program.broken import Broken
from coterie.testing.simulation.program.evidence import Acquired, Ran
from coterie.testing.simulation.program.notebook import Notebook

__all__ = ["judge_coordination"]


def judge_coordination(notebook: Notebook) -> Iterator[Broken]:
    """Yield each promise of coordination that was broken."""
    yield from _locks(notebook)
    yield from _ticks(notebook)


def _named(path: str | None) -> str:
    """Return `lock/counter` as `the lock 'counter'`."""
    kind, _, name = str(path).partition("/")
    return f"the {kind} {name!r}"


def _locks(notebook: Notebook) -> Iterator[Broken]:
    for given in notebook.acquired:
        if given.beside:
            hosts = ", ".join(sorted(each.host for each in given.beside))
            yield Broken(
                "locks",
                f"{given.noted.host} was given {_named(given.noted.key)} while {hosts} held it",
                (*(each.interval() for each in given.beside), given.noted.interval()),
            )
    # Holders were counted above, by the Store's own view. A former holder may not know yet that it is one.
    verdict = MODELS["mutex"].decide([given.noted.interval() for given in notebook.acquired], mode="fenced")
    if not verdict.ok:
        yield Broken(
            "locks",
            f"the tokens of {_named(verdict.witness[0].key)} are not right: {verdict.sentence}",
            verdict.witness,
            verdict.status == "inconclusive",
        )
    yield from _holders_write(notebook)


def _holders_write(notebook: Notebook) -> Iterator[Broken]:
    holders: dict[tuple[str | None, int], Acquired] = {
        (given.fence, given.token): given for given in notebook.acquired
    }
    for write in notebook.fenced:
        holder = holders.get((write.fence.name, write.fence.token))
        if holder is not None and holder.noted.host != write.noted.host:
            yield Broken(
                "locks",
                f"{write.noted.host} wrote with the token {write.fence.token} of {_named(holder.noted.key)}, "
                f"which {holder.noted.host} was given",
                (holder.noted.interval(), write.noted.interval()),
            )


def _is_retry(ran: Ran, before: Ran) -> bool:
    """Return whether a tick was claimed and tried again after it had failed."""
    failed = before.noted.error is not None and before.noted.end < ran.noted.start
    return failed and ran.token > before.token


def _ticks(notebook: Notebook) -> Iterator[Broken]:
    latest: dict[tuple[str, float, int], Ran] = {}
    for ran in notebook.ran:
        name = ran.noted.key or ""
        attempt = name, ran.due, ran.attempt if ran.again else 1
        other, latest[attempt] = latest.get(attempt), ran
        if other is not None and not _is_retry(ran, other):
            yield Broken(
                "schedules",
                f"{other.noted.host} and {ran.noted.host} both ran {name!r} for the tick {ran.due:.3f}",
                (other.noted.interval(), ran.noted.interval()),
            )
        over = notebook.over.get((name, ran.due))
        if over is not None and ran.token > over:
            yield Broken(
                "schedules",
                f"{ran.noted.host} ran {name!r} for the tick {ran.due:.3f}, whose run was over",
                (ran.noted.interval(),),
            )
