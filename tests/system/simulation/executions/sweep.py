"""Interrupts generated programs at every point, and compares what they leave with what the oracle allows.

    cd tests
    python -m system.simulation.executions.sweep --interruptions 100000

A seed chooses a program, a kind of execution, and a layout of nodes. The program runs once in peace, to count
its points. Then it runs once for each fault at each of them, and every other time meets two more faults.
"""

import argparse
import asyncio
import logging
import sys
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager
from itertools import count
from multiprocessing import get_context
from random import Random
from typing import NamedTuple

from msgspec.structs import replace
from virtual import simulate

from coterie import StrongMap, Transaction
from coterie._core.kernel.runtime import Runtime
from coterie._core.node import connect

from .faults import FAULTS, Fault, Trial, TrialCluster
from .interpreter import Stage, store
from .kinds import KINDS, Ending, Runner, events_of, persist
from .oracle import Data, End, allowed
from .programs import RAW, Program, generate, simpler

BAD = ("WRONG", "NEEDLESS", "STUCK")
"""No uninterrupted run leaves this; it diverged without a reason; a passing fault has stopped it for good."""

_LAYOUTS = ("one node", "two nodes", "a node apart from its service")
_ATTEMPTS = 10
_MOST_TRIALS = 120
_PER_PROCESS = 40
_PATIENCE_S = 900.0
_SETTLE_S = 4.0
"""For what goes on after an execution: the outbox, and the runs that it has started."""


class Case(NamedTuple):
    """All that decides how a sweep goes."""

    program: Program
    kind: str
    seed: int = 0
    layout: str = "one node"

    @classmethod
    def of(cls, seed: int) -> Case:
        rounds, kind = divmod(seed, len(KINDS))
        return cls(generate(seed), [*KINDS][kind], seed, _LAYOUTS[rounds % len(_LAYOUTS)])


class Finding(NamedTuple):
    """How one trial went."""

    verdict: str
    trial: Trial
    ending: Ending | None
    data: Data


def sweep(case: Case) -> list[Finding]:
    """Run a program without faults, and then with each fault at each point."""
    peaceful, faults = _rehearse(case)
    random = Random(case.seed)

    def with_more(first: Fault) -> tuple[Fault, ...]:
        more = random.choices(faults, k=random.choice((0, 2)))
        return (first, *(fault._replace(skip=random.randrange(4)) for fault in more))

    plans = map(with_more, random.sample(faults, min(len(faults), _MOST_TRIALS)))
    # With one seed, the trials take the course of the rehearsal up to their first fault.
    return [peaceful, *_run(case, [(plan, case.seed) for plan in plans])]


def provoke(case: Case, *story: str) -> list[Finding]:
    """Run a program many times with these faults in this order, at any points and with any timing."""
    _, faults = _rehearse(case)
    random, choices = Random(case.seed), [[each for each in faults if each.what == what] for what in story]
    return _run(case, [(tuple(map(random.choice, choices)), seed) for seed in range(_MOST_TRIALS)])


def _rehearse(case: Case) -> tuple[Finding, list[Fault]]:
    """Run a program without faults. Return that, and all the faults that it could have met."""
    (peaceful,) = _run(case, [((), case.seed)])
    points = [(point, n) for point, passed in peaceful.trial.passed.items() for n in range(passed)]
    return peaceful, [Fault(point, n, what) for point, n in points for what in FAULTS[point]]


def _run(case: Case, plans: list[tuple[tuple[Fault, ...], int]]) -> list[Finding]:
    async def scenario() -> list[tuple[Trial, Ending | None, Data]]:
        trials = [Trial(number, *plan) for number, plan in enumerate(plans)]
        by_name, apart = {trial.name: trial for trial in trials}, case.layout == _LAYOUTS[2]
        stage = Stage(case.program, by_name, serves=not apart)
        runner = KINDS[case.kind](stage)
        apps = [stage.app]
        if case.layout != _LAYOUTS[0]:
            apps.append(Stage(case.program, by_name, serves=True).app if apart else stage.app)
        async with TrialCluster(apps, by_name) as cluster, _outside(stage, cluster) as runtime:
            cells = {f"{name}/{cell}": getattr(Data(), cell) for name in stage.trials for cell in "ab"}
            await stage.cells.put_many(cells | {"setting": 1}, atomic=False)
            await asyncio.sleep(1)  # The nodes share out the partitions.
            endings = await asyncio.gather(*(_try(trial, stage, runner, runtime) for trial in trials))
            await cluster.settle()
            await asyncio.sleep(_SETTLE_S)
            return list(zip(trials, endings, await _data(stage), strict=True))

    return [Finding(_verdict(case, *each), *each) for each in simulate(scenario, case.seed)]


@asynccontextmanager
async def _outside(stage: Stage, cluster: TrialCluster) -> AsyncIterator[Runtime]:
    """Connect as a program that is no node, so that it outlives them all."""
    ports = replace(cluster.nodes[0].runtime.ports, store=cluster.store, wire=cluster.network._wire("client"))
    async with connect(stage.app, ports=ports) as connection:
        yield connection.runtime


async def _try(trial: Trial, stage: Stage, runner: Runner, runtime: Runtime) -> Ending | None:
    """Run a trial beside the other writer. Return None if either of them never ends."""
    writing = asyncio.create_task(_write(trial, stage))
    try:
        async with asyncio.timeout(_PATIENCE_S):
            ending = await runner(trial, runtime)
            trial.tell(f"{ending}")
            trial.has_ended = True
            for _ in stage.program.other_writer:
                trial.others_turn.release()
            await writing
    except TimeoutError:
        writing.cancel()
        return None
    return ending


async def _write(trial: Trial, stage: Stage) -> None:
    """Be the other writer."""
    cells, a, b = stage.cells, f"{trial.name}/a", f"{trial.name}/b"

    @stage.app.transactional
    async def change(txn: Transaction, step: str) -> None:
        old_a, old_b = await txn.get(cells, a, 0), await txn.get(cells, b, 0)
        changes = {"a": {a: old_a + 1}, "b": {b: old_b + 1}, "copy": {b: old_a}, "locked": {a: 7, b: 7}}
        for key, value in changes[step].items():
            store(txn, cells, key, value)

    for number, step in enumerate(stage.program.other_writer):
        await trial.others_turn.acquire()
        if step == "deposit":
            await persist(lambda: stage.purses.for_key(trial.name).deposit(1), f"other-{number}")
        elif step == "locked":
            async with stage.app.lock(trial.name, wait_s=None):
                trial.lock_changed_hands |= trial.has_locked and not trial.has_ended
                await change(step)
        else:
            await change(step)
        trial.tell(f"the other writer: {step}")


async def _data(stage: Stage) -> list[Data]:
    """Return what each trial has left."""
    cells = {item.key: item.value async for item in stage.cells.scan()}
    purses = (
        {item.key: item.value async for item in stage.app.declared(StrongMap)["Purse"].scan()}
        if stage.purses
        else {}
    )
    notes = [event.value for event in await events_of(stage.notes)] if stage.notes else []
    return [
        Data(
            cells.get(f"{name}/a", 0),
            cells.get(f"{name}/b", 0),
            purses.get(name, 0),
            published=tuple(sorted(x for publisher, _, x in notes if publisher == name)),
            started=tuple(sorted(trial.started.values())),
        )
        for name, trial in stage.trials.items()
    ]


def _includes(data: Data, other: Data) -> bool:
    """Return whether `data` equals `other`, except that it may have further messages."""
    return (
        data._replace(published=other.published, started=other.started) == other
        and Counter(other.published) <= Counter(data.published)
        and Counter(other.started) <= Counter(data.started)
    )


def _verdict(case: Case, trial: Trial, ending: Ending | None, data: Data) -> str:
    ends, stops = allowed(case.program)
    if ending is None:
        return "STUCK"
    # A value from outside may change what a retry sends or remembers. What was sent before stays.
    may_send_more = case.program.uses(*RAW)
    if not ending.error:
        end = End(data, ending.result, frozenset(trial.charged))
        if end in ends:
            return "right"
        has_more = any(
            each.result == end.result and each.charged <= end.charged and _includes(data, each.data)
            for each in ends
        )
        return "sent more by the outside" if may_send_more and has_more else "WRONG"
    if data not in stops and not (may_send_more and any(_includes(data, each) for each in stops)):
        return "WRONG"
    # Nobody repeats a call that raises an ordinary error: that is its reply, and depends on the outside.
    error_is_reply = case.kind in {"call", "message"} and any(each.what == "error" for each in trial.met)
    if "Diverged" in ending.error:
        if case.program.uses(*RAW) or error_is_reply:
            return "diverged by the outside"
        return "diverged by a lock" if trial.lock_changed_hands else "NEEDLESS"
    if error_is_reply and "OutsideError" in ending.error:
        return "failed by itself"
    return "failed by itself" if trial.failures >= _ATTEMPTS else "STUCK"


def failures(findings: Iterable[Finding]) -> list[Finding]:
    return [finding for finding in findings if finding.verdict in BAD]


def report(case: Case, finding: Finding, *, tries: int = 40) -> str:
    """Describe the smallest program with the same verdict that so many further sweeps can find."""
    command = f"python -m system.simulation.executions.sweep --first {case.seed} --interruptions 1"
    again = [f"Again, in tests/: {command}"] if case == Case.of(case.seed) else []
    candidates = simpler(case.program)
    while tries and (program := next(candidates, None)) is not None:
        tries -= 1
        smaller = case._replace(program=program)
        if same := [each for each in sweep(smaller) if each.verdict == finding.verdict]:
            case, finding = smaller, min(same, key=lambda each: len(each.trial.story))
            candidates = simpler(program)
    return "\n".join((
        f"{finding.verdict}: the kind {case.kind!r} on {case.layout}, with the seed {case.seed}",
        f"{case.program}",
        f"Faults: {', then '.join(map(str, finding.trial.met)) or 'none'}",
        *finding.trial.story[-200:],
        f"It has left {finding.data}, and charged {sorted(finding.trial.charged)}.",
        *again,
    ))  # fmt: skip


def _verdicts(case: Case) -> Counter[str]:
    logging.disable()
    return Counter(each.verdict for each in sweep(case) if each.trial.met or each.verdict in BAD)


def _in_fresh_processes(cases: Iterable[Case]) -> Iterator[tuple[Case, Counter[str]]]:
    """Sweep each case. A process takes only some, since caches keep the steps of thousands of apps alive."""
    with get_context("spawn").Pool(1, maxtasksperchild=_PER_PROCESS) as pool:
        for case in cases:
            yield case, pool.apply(_verdicts, (case,))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--interruptions", type=int, default=100_000, help="go on until there were so many")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS, help="leave out the other seeds")
    parser.add_argument("--reports", type=int, default=1, help="how many failures to describe")
    parser.add_argument("--shrink", type=int, default=40, help="how many simpler programs to try for each")
    options = parser.parse_args()
    logging.disable()
    tally: defaultdict[str, Counter[str]] = defaultdict(Counter)
    failed: list[Case] = []
    cases = (case for case in map(Case.of, count(options.first)) if case.kind in options.kinds)
    began = time.monotonic()
    for programs, (case, verdicts) in enumerate(_in_fresh_processes(cases), 1):
        tally[case.kind].update(verdicts)
        if bad := {verdict: number for verdict, number in verdicts.items() if verdict in BAD}:
            failed.append(case)
            print(f"seed {case.seed}, {case.kind}:", bad, flush=True)
        total = sum(row.total() for row in tally.values())
        if total >= options.interruptions or programs % 50 == 0:
            rate = total / (time.monotonic() - began)
            print(f"{total} interrupted runs of {programs} programs, {rate:.0f} a second", flush=True)
        if total >= options.interruptions:
            break
    for kind, row in tally.items():
        print(f"{kind:9}", ", ".join(f"{number} {verdict}" for verdict, number in row.most_common()))
    for case in failed[: options.reports]:
        finding = min(failures(sweep(case)), key=lambda each: len(each.trial.story))
        print("\n" + report(case, finding, tries=options.shrink))
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
