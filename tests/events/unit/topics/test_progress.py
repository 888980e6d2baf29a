"""However events are read, parked and handed over, each is handled once, in the order of its key."""

from random import Random

import pytest

from coterie._core.ports.log import Record, Segment, Stored
from coterie.events.consuming.progress import Cursor, GroupProgress, read_cursor
from coterie.events.events import NUMBER, ONLY, encode


def partition(random: Random) -> tuple[list[Stored], list[Stored]]:
    """Return a partition with gaps, duplicates of a relay and events for another group; and what counts."""
    log: list[Stored] = []
    wanted: list[Stored] = []
    relayed: list[Record] = []
    for offset in sorted(random.sample(range(100), 60)):
        key, kind = random.choice("aabc"), random.choice(("plain", "relayed", "again", "other"))
        headers = {"plain": (), "relayed": ((NUMBER, str(len(relayed) + 1)),)}.get(kind, ((ONLY, "other"),))
        record = random.choice(relayed) if kind == "again" and relayed else Record(b"", key, headers)
        log.append(Stored(offset, record, 0.0))
        relayed += [record] * (kind == "relayed")
        wanted += log[-1:] * (kind in {"plain", "relayed"})
    return log, wanted


def check(seed: int, kind: type[GroupProgress] = GroupProgress) -> None:
    random = Random(seed)
    log, wanted = partition(random)
    progress, handled = kind(Cursor(0), "mine"), []

    def read(offset: int) -> Segment:
        events = tuple(each for each in log if each.offset >= offset)[: random.randint(1, 9)]
        return Segment(events, events[-1].offset + 1 if events else offset)

    while (cursor := progress.cursor()).committed <= log[-1].offset:
        assert all(each in handled for each in wanted if each.offset < cursor.committed)
        step = random.choice(("read", "resume", "park", "handle", "handle", "hand over"))
        if step == "read":
            progress.advance(read(progress.position))
        elif step == "resume" and (offset := progress.resume_at()) is not None:
            progress.resume(offset, read(offset))
        elif step == "park" and progress.ready:
            progress.fail(progress.ready[0])
            progress.park()
        elif step == "handle" and progress.ready:
            lane = progress.ready.popleft()
            handled.append(lane.events[0])
            progress.done(lane)
            progress.release(lane)
        elif step == "hand over":
            progress = kind(read_cursor(encode(cursor)), "mine")
            for event in log:
                if event.offset in cursor.open:
                    progress.add(event)
    assert sorted(handled, key=lambda each: each.record.key) == sorted(
        wanted, key=lambda each: each.record.key
    )


@pytest.mark.nightly
def test_each_event_is_handled_once_and_in_order() -> None:
    for seed in range(100):
        check(seed)


def test_headers_count_towards_the_memory_of_a_consumer() -> None:
    progress = GroupProgress(Cursor(0))
    for offset in range(10):
        progress.add(Stored(offset, Record(b"", "", (("padding", "x" * 900_000),)), 0))
    assert progress.load > 1
