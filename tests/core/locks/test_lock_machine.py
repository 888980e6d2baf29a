"""The decision who holds a lock."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie._core.locks.lock_machine import (
    Granted,
    LockRequest,
    Mode,
    Queued,
    Removed,
    Waiting,
    decide,
    holders,
    read_request,
)
from coterie.errors import CorruptData


def queue(*modes: str, permits: int = 1) -> list[Queued]:
    """Return a queue in its order: x is exclusive, s is shared."""
    kinds = {"x": Mode.EXCLUSIVE, "s": Mode.SHARED}
    return [
        Queued(str(n), 10 + n, LockRequest(mode=kinds[mode], permits=permits)) for n, mode in enumerate(modes)
    ]


def test_an_exclusive_request_is_granted_when_first_and_else_watches_its_predecessor() -> None:
    line = queue("x", "x", "x")
    assert [decide(line, str(n)) for n in range(3)] == [Granted(2), Waiting("0"), Waiting("1")]


def test_readers_hold_together_and_wait_for_the_last_writer_before_them() -> None:
    line = queue("s", "s", "x", "s", "s")
    assert [decide(line, str(n)) for n in range(5)] == [
        Granted(4),
        Granted(3),
        Waiting("1"),
        Waiting("2"),
        Waiting("2"),
    ]


def test_a_semaphore_has_as_many_holders_as_slots() -> None:
    line = queue("x", "x", "x", "x", permits=2)
    assert [decide(line, str(n)) for n in range(4)] == [Granted(3), Granted(2), Waiting(None), Waiting(None)]


def test_a_request_that_is_not_in_the_queue_is_reported_as_removed() -> None:
    assert decide(queue("x"), "9") == Removed()
    assert decide([], "9") == Removed()


def test_an_entry_that_cannot_be_read_is_named() -> None:
    assert read_request("a", 3, msgspec.msgpack.encode(LockRequest(node="n"))).request.node == "n"
    with pytest.raises(CorruptData, match="'a' cannot be read"):
        read_request("a", 3, b"\xc1")


QUEUES = st.lists(st.sampled_from("xs"), min_size=1, max_size=8)


@given(QUEUES, st.randoms())
def test_the_order_of_reading_lock_requests_does_not_matter(modes: list[str], chance: object) -> None:
    line = queue(*modes)
    mixed = list(line)
    chance.shuffle(mixed)  # type: ignore[attr-defined]
    assert [decide(mixed, place.id) for place in line] == [decide(line, place.id) for place in line]


@pytest.mark.ci
@given(QUEUES, st.integers(1, 3), st.data())
def test_the_lock_queue_is_exclusive_fair_and_always_makes_progress(
    modes: list[str], permits: int, data: st.DataObject
) -> None:
    """Let holders and waiters leave in any order: the promises hold at each step."""
    line = queue(*modes, permits=permits)
    done = 0
    while line:
        held = holders(line)
        assert held, "somebody always holds"
        if permits > 1:
            assert held == line[:permits]
        elif any(place.request.mode is Mode.EXCLUSIVE for place in held):
            assert len(held) == 1, "a writer is alone"
        gone = data.draw(st.sampled_from(line))
        line = [place for place in line if place != gone]
        after = holders(line)
        assert [place for place in held if place != gone] == after[: len(held) - (gone in held)] or (
            gone not in held
        ), "who holds goes on holding when another leaves"
        done += 1
    assert done == len(modes)
