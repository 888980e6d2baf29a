"""Imported records keep their offsets and times, whatever offsets the engine gives them."""

from pathlib import Path
from random import Random
from typing import Any

import pytest
from lab.conformance import Check, LogFixture, LogSuite, log_fixture, run_check

from coterie._core.engines.memory.engine import MemoryEngine
from coterie._core.engines.memory.log import MemoryLog
from coterie._core.node.moved_log import MovedLog, copied
from coterie._core.ports import Clock, Engine, Entropy
from coterie._core.ports.log import Bounds, Record, Stored
from coterie._core.system import SystemClock


class _Ends(dict[str, Any]):
    """Ends for every topic: all records come after the import."""

    def get(self, _topic: str, _default: Any = None) -> Any:
        return [(0, 1000)] * 1024


class _MovedEngine(MemoryEngine):
    @property
    def log(self) -> Any:
        return MovedLog(super().log, _Ends())


async def open_moved(url: str, *, clock: Clock, entropy: Entropy) -> Engine:
    return _MovedEngine(clock=clock)


@pytest.mark.parametrize("check", LogSuite().checks(), ids=lambda check: check.name)
async def test_a_moved_log_keeps_the_contract(check: Check[LogFixture], tmp_path: Path) -> None:
    await run_check(check, lambda: log_fixture(open_moved, "memory:"))


@pytest.mark.parametrize("seed", range(30))
async def test_a_moved_log_has_the_offsets_of_the_source(seed: int) -> None:
    random = Random(seed)
    inner = MemoryLog(clock=SystemClock())
    await inner.create("t", 1)
    if random.random() < 0.5:  # The engine may begin at another offset.
        await inner.append("t", 0, [Record(b"")] * 9)
        await inner.trim("t", 0, 9)
    offset, known = random.choice((0, 5, 5000)), []
    for number in range(random.choice((0, 1, 40))):
        offset += random.choice((1, 1, 1, 2, 1024))
        known.append(Stored(offset, Record(b"%d" % number, "key", (("a", "b"),)), number / 3))
    if known:
        await inner.append("t", 0, [copied(each) for each in known])
    source_end = offset + random.choice((1, 7))
    log = MovedLog(inner, {"t": [((await inner.bounds("t", 0)).next, source_end)]})
    assert (await log.bounds("t", 0)).next == source_end
    for number in range(random.choice((0, 3))):
        record = Record(b"new %d" % number)
        offset = await log.append("t", 0, [record])
        assert offset == source_end + number
        known.append(Stored(offset, record, 0.0))
    end = offset + 1 if known and known[-1].time == 0.0 and offset >= source_end else source_end
    while True:
        assert await log.bounds("t", 0) == Bounds(known[0].offset if known else end, end)
        for start in {0, end, *(each.offset + more for each in known for more in (-1, 0, 1))}:
            found, at = [], start
            while records := (
                segment := await log.read("t", 0, at, limit=random.choice((1, 7, 100)))
            ).records:
                found += records
                assert segment.next_offset > records[-1].offset
                at = segment.next_offset
            wanted = [each for each in known if each.offset >= start]
            assert [(each.offset, each.record) for each in found] == [(e.offset, e.record) for e in wanted]
            assert [e.time for e in found if e.offset < source_end] == [
                e.time for e in wanted if e.offset < source_end
            ]
            if wanted:
                await log.wait("t", 0, start)
        if not known:
            break
        before = random.choice(known).offset + random.choice((0, 1))
        await log.trim("t", 0, before)
        known = [each for each in known if each.offset >= before]
