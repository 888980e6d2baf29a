"""Random bodies whose node dies at every write: each replay must show the body what it has seen before."""

from __future__ import annotations

import asyncio
import random
import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import count, pairwise
from typing import Any

import pytest
from seeds import few_or_all
from virtual import Fault, FaultyCluster, simulate

from coterie import App, Handle, Transaction, first, gather, now, sleep, step, wait_for
from coterie.errors import Cancelled, Conflict, Parked

app = App("bodies")
held = app.map("held", int)
number = app.signal("number", int)

_RECORD = re.compile(r"/log/body/[^/]+/[^/ ]+( |$)")

Program = tuple[Any, ...]
"""A kind, a label, and what the kind needs: seconds, or further programs."""

plays: list[list[tuple[Any, ...]]] = []
"""What the body has seen, for each time that it was played."""


@app.error
class Refused(Exception):
    """How a step fails."""


async def work(label: str, seconds: float, seen: int) -> None:
    await asyncio.sleep(seconds)


async def refuse(seconds: float) -> None:
    await asyncio.sleep(seconds)
    raise Refused


@app.transactional
async def hold(txn: Transaction, label: str, seconds: float) -> None:
    await asyncio.sleep(seconds)
    txn.put(held, label, await txn.get(held, label, 0) + 1)


@app.transactional
async def release(txn: Transaction, label: str, seconds: float) -> None:
    txn.put(held, label, await txn.get(held, label, 0) - 1)


def generate(chance: random.Random, labels: Iterator[int], depth: int) -> Program:
    label = str(next(labels))
    if depth == 0 or (depth < 3 and chance.random() < 0.3):
        kind = chance.choice(["work", "hold", "hold", "refuse", "sleep", "wait"])
        return (
            kind,
            label,
            chance.choice([0, 0, 0.001, 0.003, 0.02, 30 if kind in {"sleep", "wait"} else 0.1]),
        )
    kind = chance.choice(["gather", "gather", "limit", "first", "first", "sequence", "finally"])
    return kind, label, *(generate(chance, labels, depth - 1) for _ in range(chance.randint(2, 3)))


async def interpret(program: Program, seen: list[tuple[Any, ...]]) -> list[str]:
    """Do what a program says, and return the labels that it leaves held."""
    kind, label, *parts = program
    kept: list[str] = []
    value: Any = None
    match kind:
        case "work":
            await step(work, label, parts[0], len(seen))
        case "hold":
            await step(hold, label, parts[0], undo=release)
            kept = [label]
        case "refuse":
            with suppress(Refused):
                await step(refuse, parts[0])
        case "sleep":
            await sleep(parts[0])
        case "wait":
            value = await wait_for(number, timeout_s=parts[0])
        case "gather" | "limit":
            branches = (interpret(part, seen) for part in parts)
            kept = [one for each in await gather(branches, limit=2 if kind == "limit" else 9) for one in each]
        case "first":
            value, kept = await first(interpret(part, seen) for part in parts)
        case "sequence":
            for part in parts:
                kept += await interpret(part, seen)
        case "finally":
            try:
                kept = await interpret(parts[0], seen)
            finally:
                kept += await interpret(parts[1], seen)
    seen.append((kind, label, value, now()))
    return kept


@app.workflow
async def body(seed: int) -> list[str]:
    plays.append([])
    kept = await interpret(generate(random.Random(seed), count(), 3), plays[-1])
    plays[-1].append(("next signal", "", await wait_for(number)))
    return kept


async def outcome(run: Handle[list[str]]) -> list[str]:
    """Return what a run leaves held. A step that was in progress at several deaths parks it for a while."""
    while True:
        try:
            return await run.result()
        except Cancelled as cancelled:
            if "stuck" in cancelled.message:
                raise
            return []
        except Parked as parked:
            if "cannot go on" not in parked.message:
                raise
            await run.resume()


async def check(seed: int) -> None:
    plays.clear()
    chance, cancels = random.Random(seed), seed % 3 == 0

    def fault(write: str) -> Fault | None:
        if not _RECORD.search(write) or "/past/" in write or (seed % 2 and chance.random() < 0.7):
            return "slow", chance.choice([0.001, 0.002, 0.01])
        return chance.choice(["killed", "killed", "killed", "late"]), chance.choice([0, 0, 0.005])

    async with FaultyCluster(app) as cluster, cluster.caller(store=cluster.store):
        cluster.fault = fault
        run = await body.start(seed)
        with suppress(Conflict):  # The run has ended.
            for value in range(30):
                await run.signal(number, value)
                if cancels and value == seed % 4:
                    await asyncio.sleep(chance.random() * 10)
                    await run.cancel()
                await asyncio.sleep(chance.choice([0, 0.002, 3]))
        kept = await outcome(run)
        assert {each.key: each.value async for each in held.scan() if each.value} == dict.fromkeys(kept, 1)

    for before, after in pairwise(plays):
        assert after[: len(before)] == before
    seen = plays[-1] if plays else []
    signals = [each[2] for each in seen if each[0] in {"wait", "next signal"} and each[2] is not None]
    assert signals == list(range(len(signals))), "no signal is lost"
    times = [each[3] for each in seen if len(each) == 4]
    assert times == sorted(times)


@pytest.mark.slow
@few_or_all("seeds", range(20), range(20, 150))
def test_each_replay_shows_the_body_what_it_has_seen_before(seeds: range) -> None:
    for seed in seeds:
        print("seed", seed)
        simulate(lambda seed=seed: asyncio.wait_for(check(seed), 3600), seed)  # type: ignore[misc]
