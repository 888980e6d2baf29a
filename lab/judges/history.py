"""Checks the recorded history of a simulation against the guarantees of Coterie's components. Does no I/O.

* A map is linearizable: each key reads what was last written to it.
* Transactions are strictly serializable, together with all other reads and writes.
* A write takes effect once, and a version never changes.
* A write with the token of a lease is refused once one with a later token was accepted.
* A request reaches its handler at most once, and never when its caller was told that it did not.
* The items of a stream come in order, without a gap, and all of them if it comes to its end.
* An idempotent method gives all calls with one key the same reply, and does not run again after it, for
  as long as replies are kept.
* What an idempotent call or a scheduled run changes is changed once, whichever node dies when.
* A scan finds every entry once and in order: see `scans`.
* Locks and schedules: see `coordination`. Rate limits: see `rates`.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace

from coterie.services import ServiceSettings
from coterie.testing.history import MODELS
from coterie.testing.simulation.program.checks.broken import BrokenPromise
from coterie.testing.simulation.program.recording.entries import (
    FencedWrite,
    IdempotentCalls,
    ObservedCall,
    ObservedStream,
)
from coterie.testing.simulation.program.recording.history import SimulationHistory

from .appends import as_appends
from .coordination import judge_coordination
from .rates import judge_rates
from .scans import judge_scans

__all__ = ["BrokenPromise", "judge"]


def judge(history: SimulationHistory) -> BrokenPromise | None:
    """Return the first certain violation in a history, else the first inconclusive one, else None."""
    undecided: BrokenPromise | None = None
    for broken in _all(history):
        if not broken.inconclusive and _is_complete(broken, history):
            return broken
        if undecided is None:
            undecided = replace(broken, inconclusive=True)
    if undecided is None and history.full:
        return BrokenPromise(
            "evidence", "the universe had more operations than are recorded", inconclusive=True
        )
    return undecided


def _is_complete(broken: BrokenPromise, history: SimulationHistory) -> bool:
    """Return whether a violation's operations with known outcomes all ended before the history was full."""
    last = history.full_at
    return last is None or all(each.end <= last or each.outcome == "unknown" for each in broken.witness)


def _all(history: SimulationHistory) -> Iterator[BrokenPromise]:
    yield from _maps(history)
    yield from _versions(history)
    yield from judge_scans(history)
    yield from _transactions(history)
    yield from _calls(history.calls)
    yield from _streams(history.streams)
    for (method, key), kept in history.keyed.items():
        if kept.runs and kept.replies:
            yield from _idempotent(method, key, kept)
    for step in history.repeated_steps:
        yield BrokenPromise("executions", f"{step} was committed twice, and so had its effect twice")
    yield from judge_coordination(history)
    yield from _fences(history)  # After the locks: if one has had two holders, that is the cause.
    yield from judge_rates(history)


def _maps(history: SimulationHistory) -> Iterator[BrokenPromise]:
    verdict = MODELS["map"].decide([noted.interval() for noted in history.operations])
    if verdict.ok:
        return
    key = verdict.witness[0].key if verdict.witness else "?"
    name = str(key).partition("/")[0]
    yield BrokenPromise(
        f"map {name}",
        f"the map {name!r} is not linearizable: {verdict.sentence}",
        verdict.witness,
        verdict.status == "inconclusive",
    )


def _versions(history: SimulationHistory) -> Iterator[BrokenPromise]:
    for sentence in history.contradictions:
        yield BrokenPromise("versions", sentence)
    writes = {str(noted.argument): noted for noted in history.operations if noted.f == "put"}
    writes |= {str(noted.argument[1]): noted for noted in history.operations if noted.f == "cas"}
    for key in history.versions:
        first: dict[int, int] = {}
        for version, number in history.writes_of(key).items():
            if number and first.setdefault(number, version) != version:
                label = history.labels[number]
                name = history.name(key)
                wrote = writes.get(label)
                yield BrokenPromise(
                    "one effect",
                    f"{name!r} = {label} took effect twice: as version {first[number]} and as {version}",
                    () if wrote is None else (wrote.interval(),),
                )


def _transactions(history: SimulationHistory) -> Iterator[BrokenPromise]:
    if not any(commit.several for commit in history.commits):
        return  # Linearizability is local: the check of single keys says it all.
    verdict = MODELS["append"].decide(as_appends(history))
    if not verdict.ok:
        yield BrokenPromise(
            "transactions",
            f"transactions are not serializable: {verdict.sentence}",
            verdict.witness,
            verdict.status == "inconclusive",
        )


def _fences(history: SimulationHistory) -> Iterator[BrokenPromise]:
    latest: dict[str, FencedWrite] = {}
    for write in sorted(history.fenced, key=lambda each: each.revision):
        before = latest.setdefault(write.fence.name, write)
        if write.fence.token < before.fence.token:
            yield BrokenPromise(
                "fences",
                f"{write.noted.host} wrote with the token {write.fence.token} after {before.noted.host} "
                f"had with the later token {before.fence.token} of {write.fence.name!r}",
                (before.noted.interval(), write.noted.interval()),
            )
        else:
            latest[write.fence.name] = write


def _calls(calls: Iterable[ObservedCall]) -> Iterator[BrokenPromise]:
    for call in calls:
        witness = (call.interval(), *(ran.interval() for ran in call.handled))
        if len(call.handled) > 1:
            where = ", ".join(ran.host for ran in call.handled)
            yield BrokenPromise(
                "calls",
                f"one call of {call.key} by {call.host} reached its handler twice: on {where}",
                witness,
            )
        elif call.refused and call.handled:
            yield BrokenPromise(
                "calls",
                f"{call.host} was told that its call of {call.key} reached nobody, but {call.target} ran it",
                witness,
            )
        elif call.outcome == "ok" and not call.handled:
            yield BrokenPromise(
                "calls", f"{call.host} got an answer to {call.key} that no handler gave", witness
            )


def _streams(streams: Iterable[ObservedStream]) -> Iterator[BrokenPromise]:
    for each in streams:
        witness = (each.noted.interval(), *(ran.interval() for ran in each.handled))
        what = f"the stream {each.noted.key} from {each.target} to {each.noted.host}"
        if len(each.handled) > 1:
            where = ", ".join(ran.host for ran in each.handled)
            yield BrokenPromise("streams", f"{what} reached its handler twice: on {where}", witness)
        elif each.noted.outcome == "ok" and not each.handled:
            yield BrokenPromise("streams", f"{what} came to an end that no handler made", witness)
        elif each.wrong:
            yield BrokenPromise("streams", f"{what} is not what was sent: {each.wrong}", witness)


def _idempotent(method: str, key: str, kept: IdempotentCalls) -> Iterator[BrokenPromise]:
    first, body = min(kept.replies, key=lambda reply: reply[0].end)
    kept_until_ns = kept.runs[0].start_ns + ServiceSettings().replies_s * 1e9
    runs = [ran.interval() for ran in kept.runs]
    for call, other in sorted(kept.replies, key=lambda reply: reply[0].end):
        if other != body and (call.end_ns or 0) < kept_until_ns:
            yield BrokenPromise(
                "idempotent",
                f"{first.host} and {call.host} had different replies to one key of {method}: {key!r}",
                (first.interval(), call.interval(), *runs),
            )
    for ran in kept.runs:
        if ran.start > first.end and ran.start_ns < kept_until_ns:
            yield BrokenPromise(
                "idempotent",
                f"{method} ran again on {ran.host}, after {first.host} had the reply to its key {key!r}",
                (first.interval(), *runs),
            )
