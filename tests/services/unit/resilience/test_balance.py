"""Balancers: fair, warm starts, keys that stay; queues under load."""

import random
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.errors import InvalidConfiguration
from coterie.services.resilience import BalancerTarget, ConsistentHash, Loads, PowerOfTwo, QueueConfig
from coterie.services.resilience.queue import AdmissionQueue

pytestmark = pytest.mark.ci

FIVE = [BalancerTarget(f"node-{n}") for n in range(5)]


def test_equal_targets_get_equal_shares() -> None:
    loads, chance, counted = Loads(), random.Random(1), Counter[str]()
    for n in range(5000):
        target = PowerOfTwo().choose(FIVE, loads, now=n / 1000, chance=chance.random(), key=None)
        counted[target.address] += 1
    assert min(counted.values()) > 850
    assert max(counted.values()) < 1150


def test_a_slow_target_gets_little() -> None:
    loads, chance, chosen = Loads(), random.Random(1), Counter[str]()
    for n in range(5000):
        now = n / 1000
        target = PowerOfTwo().choose(FIVE, loads, now=now, chance=chance.random(), key=None)
        chosen[target.address] += 1
        loads.measured(loads.of(target.address), now, 0.5 if target is FIVE[0] else 0.005, failed=False)
    assert chosen["node-0"] < 25


def test_a_target_that_fails_immediately_does_not_look_fast() -> None:
    loads, chance, chosen = Loads(), random.Random(1), Counter[str]()
    for n in range(2000):
        now = n / 1000
        target = PowerOfTwo().choose(FIVE, loads, now=now, chance=chance.random(), key=None)
        chosen[target.address] += 1
        failed = target is FIVE[0]
        loads.measured(loads.of(target.address), now, 0.0 if failed else 0.005, failed=failed)
    assert chosen["node-0"] < 20


def test_a_new_target_gets_a_slow_start_and_initial_targets_do_not() -> None:
    loads = Loads(warm_s=10)
    loads.retain([t.address for t in FIVE[:4]], 100.0)
    assert [loads.slow_start(t.address, 100.0) for t in FIVE[:4]] == [1.0] * 4
    loads.retain([t.address for t in FIVE], 200.0)
    assert loads.slow_start("node-4", 200.0) == 0.1
    assert loads.slow_start("node-4", 205.0) == 0.5
    assert loads.slow_start("node-4", 211.0) == 1.0
    assert loads.cost(FIVE[4], 200.0) == pytest.approx(10 * loads.cost(FIVE[0], 200.0))


@given(st.sets(st.text(min_size=1, max_size=8), min_size=2, max_size=12), st.data())
def test_a_key_stays_when_other_targets_leave(addresses: set[str], data: st.DataObject) -> None:
    targets = [BalancerTarget(address) for address in sorted(addresses)]
    gone = data.draw(st.sampled_from(targets))
    left = [target for target in targets if target is not gone]
    balancer, loads = ConsistentHash(points=20), Loads()

    def owner(targets: list[BalancerTarget], key: int) -> BalancerTarget:
        return balancer.choose(targets, loads, now=0, chance=0, key=f"key-{key}")

    before = [owner(targets, key) for key in range(30)]
    after = [owner(left, key) for key in range(30)]
    assert all(a is b for a, b in zip(after, before, strict=True) if b is not gone)


@given(st.lists(st.integers(0, 40), min_size=5, max_size=5), st.text(min_size=1, max_size=4))
def test_no_target_is_loaded_beyond_its_bound(pending: list[int], key: str) -> None:
    loads = Loads()
    for target, count in zip(FIVE, pending, strict=True):
        loads.of(target.address).pending = count
    chosen = ConsistentHash(balance=1.25).choose(FIVE, loads, now=0, chance=0, key=key)
    assert loads.of(chosen.address).pending < 1.25 * (sum(pending) + 1) / 5 + 1


def test_a_queue_that_keeps_up_is_fair_and_one_that_does_not_serves_the_newest() -> None:
    queue = AdmissionQueue[str](QueueConfig(length=10, target_s=0.005, interval_s=0.1))
    queue.add("a", 1, 0.0)
    queue.add("b", 1, 0.01)
    queue.add("important", 0, 0.02)
    assert [place.item for place in (queue.take(0.03), queue.take(0.03)) if place] == ["important", "a"]
    queue.add("c", 1, 0.09)
    assert queue.overloaded(0.11)
    late = queue.expire(0.11)
    assert [place.item for place in late] == ["b", "c"]
    queue.add("d", 1, 0.2)
    queue.add("e", 1, 0.299)
    queue.add("f", 1, 0.3)
    assert queue.overloaded(0.301)
    assert [place.item for place in queue.expire(0.301)] == ["d"]
    newest = queue.take(0.301)
    assert newest is not None
    assert newest.item == "f"


@given(st.lists(st.tuples(st.sampled_from("atxl"), st.integers(0, 3), st.floats(0, 0.05)), max_size=100))
def test_the_queue_is_bounded_and_loses_no_waiter(steps: list[tuple[str, int, float]]) -> None:
    queue, now = AdmissionQueue[int](QueueConfig(length=4)), 0.0
    waiting: dict[int, int] = {}
    places = {}
    for number, (what, priority, gap_s) in enumerate(steps):
        now += gap_s
        if what == "a":
            place, displaced = queue.add(number, priority, now)
            if displaced is not None:
                assert waiting.pop(displaced.item) > priority, "only the less important make room"
            if place is not None:
                waiting[number], places[number] = priority, place
            else:
                assert all(other <= priority for other in waiting.values())
        elif what == "t":
            taken = queue.take(now)
            if taken is None:
                assert not waiting
            else:
                assert waiting.pop(taken.item) == min([taken.priority, *waiting.values()])
        elif what == "x":
            expiry = queue.next_expiry(now)
            now = max(now, expiry or 0.0) if priority % 2 else now  # Exactly then, as a timer does.
            late = queue.expire(now)
            assert bool(late) == (expiry is not None and expiry <= now), "nobody is woken for nothing"
            for each in late:
                del waiting[each.item]
        elif waiting:
            first = min(waiting)
            del waiting[first]
            queue.leave(places[first])
            queue.leave(places[first])
        assert len(queue) == len(waiting) <= 4


@pytest.mark.parametrize(
    "make",
    [
        lambda: QueueConfig(target_s=1, interval_s=0.5),
        lambda: ConsistentHash(balance=1.0),
    ],
)
def test_a_wrong_configuration_is_refused(make: object) -> None:
    with pytest.raises(InvalidConfiguration):
        make()  # type: ignore[operator]
