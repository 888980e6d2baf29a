"""Checks the operations in a notebook against what the blocks promise. Pure.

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

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace

from coterie.services import ServiceSettings
from coterie.testing.history import MODELS
from coterie.testing.simulation.program.broken import Broken
from coterie.testing.simulation.program.evidence import FencedWrite, Keyed, ObservedCall, Streamed
from coterie.testing.simulation.program.notebook import Notebook

from .appends import as_appends
from .coordination import judge_coordination
from .rates import judge_rates
from .scans import judge_scans

__all__ = ["Broken", "judge"]


def judge(notebook: Notebook) -> Broken | None:
    """Return the first promise that was broken, else the first that is inconclusive, else None."""
    unsure: Broken | None = None
    for broken in _all(notebook):
        if broken.inconclusive or not _is_complete(broken, notebook):
            unsure = unsure or replace(broken, inconclusive=True)
        else:
            return broken
    if unsure is None and notebook.full:
        return Broken("evidence", "the universe had more operations than are recorded", inconclusive=True)
    return unsure


def _is_complete(broken: Broken, notebook: Notebook) -> bool:
    """Return whether everything is recorded that could explain the witness."""
    last = notebook.full_at
    return last is None or all(each.end <= last or each.outcome == "unknown" for each in broken.witness)


def _all(notebook: Notebook) -> Iterator[Broken]:
    yield from _maps(notebook)
    yield from _versions(notebook)
    yield from judge_scans(notebook)
    yield from _transactions(notebook)
    yield from _calls(notebook.calls)
    yield from _streams(notebook.streams)
    for (method, key), kept in notebook.keyed.items():
        if kept.runs and kept.replies:
            yield from _idempotent(method, key, kept)
    for step in notebook.repeated_steps:
        yield Broken("executions", f"{step} was committed twice, and so had its effect twice")
    yield from judge_coordination(notebook)
    yield from _fences(notebook)  # After the locks: if one has had two holders, that is the cause.
    yield from judge_rates(notebook)


def _maps(notebook: Notebook) -> Iterator[Broken]:
    verdict = MODELS["map"].decide([noted.interval() for noted in notebook.operations])
    if verdict.ok:
        return
    key = verdict.witness[0].key if verdict.witness else "?"
    name = str(key).partition("/")[0]
    yield Broken(
        f"map {name}",
        f"the map {name!r} is not linearizable: {verdict.sentence}",
        verdict.witness,
        verdict.status == "inconclusive",
    )


def _versions(notebook: Notebook) -> Iterator[Broken]:
    for sentence in notebook.contradictions:
        yield Broken("versions", sentence)
    writes = {str(noted.argument): noted for noted in notebook.operations if noted.f == "put"}
    writes |= {str(noted.argument[1]): noted for noted in notebook.operations if noted.f == "cas"}
    for key in notebook.versions:
        first: dict[int, int] = {}
        for version, number in notebook.writes_of(key).items():
            if number and first.setdefault(number, version) != version:
                label, name = notebook.labels[number], notebook.name(key)
                wrote = writes.get(label)
                yield Broken(
                    "one effect",
                    f"{name!r} = {label} took effect twice: as version {first[number]} and as {version}",
                    () if wrote is None else (wrote.interval(),),
                )


def _transactions(notebook: Notebook) -> Iterator[Broken]:
    if not any(commit.several for commit in notebook.commits):
        return  # Linearizability is local: the check of single keys says it all.
    verdict = MODELS["append"].decide(as_appends(notebook))
    if not verdict.ok:
        yield Broken(
            "transactions",
            f"transactions are not serializable: {verdict.sentence}",
            verdict.witness,
            verdict.status == "inconclusive",
        )


def _fences(notebook: Notebook) -> Iterator[Broken]:
    latest: dict[str, FencedWrite] = {}
    for write in sorted(notebook.fenced, key=lambda each: each.revision):
        before = latest.setdefault(write.fence.name, write)
        if write.fence.token < before.fence.token:
            yield Broken(
                "fences",
                f"{write.noted.host} wrote with the token {write.fence.token} after {before.noted.host} "
                f"had with the later token {before.fence.token} of {write.fence.name!r}",
                (before.noted.interval(), write.noted.interval()),
            )
        else:
            latest[write.fence.name] = write


def _calls(calls: Iterable[ObservedCall]) -> Iterator[Broken]:
    for call in calls:
        witness = (call.interval(), *(ran.interval() for ran in call.handled))
        if len(call.handled) > 1:
            where = ", ".join(ran.host for ran in call.handled)
            yield Broken(
                "calls",
                f"one call of {call.key} by {call.host} reached its handler twice: on {where}",
                witness,
            )
        elif call.refused and call.handled:
            yield Broken(
                "calls",
                f"{call.host} was told that its call of {call.key} reached nobody, but {call.target} ran it",
                witness,
            )
        elif call.outcome == "ok" and not call.handled:
            yield Broken("calls", f"{call.host} got an answer to {call.key} that no handler gave", witness)


def _streams(streams: Iterable[Streamed]) -> Iterator[Broken]:
    for each in streams:
        witness = (each.noted.interval(), *(ran.interval() for ran in each.handled))
        what = f"the stream {each.noted.key} from {each.target} to {each.noted.host}"
        if len(each.handled) > 1:
            where = ", ".join(ran.host for ran in each.handled)
            yield Broken("streams", f"{what} reached its handler twice: on {where}", witness)
        elif each.noted.outcome == "ok" and not each.handled:
            yield Broken("streams", f"{what} came to an end that no handler made", witness)
        elif each.wrong:
            yield Broken("streams", f"{what} is not what was sent: {each.wrong}", witness)


def _idempotent(method: str, key: str, kept: Keyed) -> Iterator[Broken]:
    first, body = min(kept.replies, key=lambda reply: reply[0].end)
    kept_until_ns = kept.runs[0].start_ns + ServiceSettings().replies_s * 1e9
    runs = [ran.interval() for ran in kept.runs]
    for call, other in sorted(kept.replies, key=lambda reply: reply[0].end):
        if other != body and (call.end_ns or 0) < kept_until_ns:
            yield Broken(
                "idempotent",
                f"{first.host} and {call.host} had different replies to one key of {method}: {key!r}",
                (first.interval(), call.interval(), *runs),
            )
    for ran in kept.runs:
        if ran.start > first.end and ran.start_ns < kept_until_ns:
            yield Broken(
                "idempotent",
                f"{method} ran again on {ran.host}, after {first.host} had the reply to its key {key!r}",
                (first.interval(), *runs),
            )
