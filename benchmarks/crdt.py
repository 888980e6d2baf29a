"""The mergeable types in memory, next to pycrdt and a dict: `python -m benchmarks.crdt`.

A local operation includes encoding its delta, and a merge includes decoding and validating it. The dict only
stores the value, so it is the raw limit. Coterie's sizes include the dot. pycrdt has no counter.
Rates are per second of processor time.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import msgspec
import pycrdt

from coterie.state import crdt

from ._harness import Row, Sample, compare, main, take_turns

TITLE = "Mergeable types: local operations, merges and sizes"

WRITER = 2**61 + 12345
Edit = Callable[[Any, int], object]
Sides = tuple[Callable[[int], Any], Callable[[Any], object], Callable[[], bool]]
"""Makes a delta on one replica, merges it into another, and says whether the two agree."""


@dataclass(frozen=True)
class Workload:
    type: Any
    ours: Edit
    pycrdt: Edit | None


WORKLOADS = {
    "set": Workload(
        crdt.AddWinsSet[str],
        lambda held, n: held.add(f"sku-{n}"),
        lambda held, n: held.__setitem__(f"sku-{n}", True),
    ),
    "register": Workload(
        crdt.Register[int],
        lambda held, n: held.set(n),
        lambda held, n: held.__setitem__("v", n),
    ),
    "counter": Workload(crdt.PNCounter, lambda held, _: held.add(), None),
}


def _coterie(workload: Workload, initial: crdt.Entries = crdt.EMPTY) -> Sides:
    kind = crdt.kind_of(workload.type)
    here = there = initial

    def edit(n: int) -> bytes:
        nonlocal here
        delta, here = kind.update(here, lambda draft: workload.ours(draft, n), (WRITER, n + 1), 1.8e9)
        assert delta
        return msgspec.msgpack.encode((*delta.dot, delta.encode()))

    def merge(data: bytes) -> None:
        nonlocal there
        writer, number, changes = msgspec.msgpack.decode(data)
        there = there.apply(crdt.Delta.decode((writer, number), changes))

    return edit, merge, lambda: here == there


def _pycrdt(workload: Workload) -> Sides:
    here, there = pycrdt.Doc[Any](), pycrdt.Doc[Any]()
    held, copy = (doc.get("v", type=pycrdt.Map) for doc in (here, there))
    updates: list[bytes] = []
    here.observe(lambda event: updates.append(event.update))

    def edit(n: int) -> bytes:
        assert workload.pycrdt
        workload.pycrdt(held, n)
        return updates.pop()

    return edit, there.apply_update, lambda: held.to_py() == copy.to_py()


def _dict(_: Workload) -> Sides:
    here: dict[str, int] = {}
    there: dict[str, int] = {}

    def edit(n: int) -> dict[str, int]:
        here.update(delta := {f"sku-{n}": n})
        return delta

    return edit, there.update, lambda: here == there


def _measure(make: Callable[[Workload], Sides], workload: Workload, count: int) -> list[Sample]:
    edit, merge, agree = make(workload)
    started = time.process_time()
    deltas = [edit(n) for n in range(count)]
    edited = time.process_time()
    for delta in deltas:
        merge(delta)
    merged = time.process_time()
    assert agree()
    size = sum(map(len, deltas)) / count
    return [Sample(count / (edited - started)), Sample(count / (merged - edited)), Sample(size)]


def run(quick: bool) -> list[Row]:
    count, rounds = (1000, 1) if quick else (3000, 5)
    large = crdt.kind_of(crdt.AddWinsSet[str]).update(
        crdt.EMPTY, lambda draft: draft.add(*(f"sku-{n}x" for n in range(100_000))), (1, 1), 0
    )[1]
    rows = []
    for name, workload in WORKLOADS.items():
        makers: dict[str, Callable[[Workload], Sides]] = {"coterie": _coterie}
        if name == "set":
            makers["coterie, 100,000 elements"] = functools.partial(_coterie, initial=large)
        if workload.pycrdt:
            makers["pycrdt"] = _pycrdt
        makers["dict"] = _dict
        found = take_turns(
            {by: functools.partial(_measure, make, workload, count) for by, make in makers.items()},
            rounds=rounds,
        )
        for at, (part, unit) in enumerate(
            [("local operations", "per s"), ("merges", "per s"), ("delta", "bytes")]
        ):
            samples = {
                by: [each[at] for each in of] for by, of in found.items() if (by, unit) != ("dict", "bytes")
            }
            rows += compare(f"{name}: {part}", samples, unit=unit)
    return rows


if __name__ == "__main__":
    main(TITLE, run)
