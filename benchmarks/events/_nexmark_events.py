"""The events of Nexmark, an auction site, and the results of its queries by a plain loop.

See Tucker et al., "NEXMark: A Benchmark for Queries over Data Streams" (2008). The proportions and the hot
keys are those that stream processors commonly use. The events have only the fields that the queries need.
"""

import random
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import count, islice
from typing import Any, NamedTuple

START = datetime(2025, 1, 1, tzinfo=UTC)
WINDOW_S = 10
HOP_S = 2
_STATES = ("AZ", "CA", "ID", "OR", "WA", "WY")


@dataclass(frozen=True)
class Person:
    id: int
    name: str
    state: str
    time: datetime


@dataclass(frozen=True)
class Auction:
    id: int
    seller: int
    category: int
    time: datetime


@dataclass(frozen=True)
class Bid:
    id: int
    auction: int
    bidder: int
    price: int
    time: datetime


Event = Person | Auction | Bid
type Result = tuple[str, tuple[int, int]]
"""A key and two numbers. A later result replaces an earlier one with the same key."""


def _stream() -> Iterator[Event]:
    """Yield 1,000 events for each second: of 50, one is a person, three are auctions, and 46 are bids."""
    chance, people, auctions = random.Random(1), 0, 0

    def one_of(known: int, *, recent: int, hot: float) -> int:
        if chance.random() < hot:  # Every hundredth is hot, until the next one comes.
            return (known - 1) // 100 * 100
        return chance.randrange(max(0, known - recent), known)

    for number in count():
        time = START + timedelta(milliseconds=number)
        if number % 50 == 0:
            yield Person(people, f"person {people}", chance.choice(_STATES), time)
            people += 1
        elif number % 50 <= 3:
            yield Auction(auctions, one_of(people, recent=1000, hot=0.75), chance.randrange(10, 15), time)
            auctions += 1
        else:
            auction, bidder = one_of(auctions, recent=100, hot=0.5), one_of(people, recent=1000, hot=0.75)
            yield Bid(number, auction, bidder, round(100 * 10 ** (6 * chance.random())), time)


def last_events(kinds: Sequence[type], after: datetime) -> list[Event]:
    """Return an event of each kind, so much later that all windows close. Each query has a result for it."""
    time = after + timedelta(minutes=1)
    id_ = int(time.timestamp())
    events: list[Event] = [
        Person(id_, "last", "OR", time),
        Auction(id_, id_, 10, time),
        Bid(id_, id_, id_, 1, time),
    ]
    return [each for each in events if type(each) in kinds]


def generate(kinds: Sequence[type], events: int) -> list[Event]:
    """Return so many events of these kinds, always the same, and then `last_events`."""
    found = [*islice((each for each in _stream() if type(each) in kinds), events)]
    return found + last_events(kinds, found[-1].time)


def euros(bid: Bid) -> Result:
    """Return a bid with its price converted."""
    return str(bid.id), (bid.auction, bid.price * 908 // 1000)


def is_local(person: Person) -> bool:
    """Return whether query 3 asks for a seller."""
    return person.state in {"OR", "ID", "CA"}


def is_wanted(auction: Auction) -> bool:
    """Return whether query 3 asks for an auction."""
    return auction.category == 10


def counted(counts: dict[int, int], bid: Bid) -> dict[int, int]:
    """Add a bid to the number of bids of each auction."""
    counts[bid.auction] = counts.get(bid.auction, 0) + 1
    return counts


def hottest(counts: dict[int, int]) -> tuple[int, int]:
    """Return the highest number of bids, and the newest auction that has it."""
    return max((bids, auction) for auction, bids in counts.items())


def in_window(person: int, time: datetime) -> str:
    """Return a key for a person within one tumbling window."""
    return f"{person}/{time.timestamp() // WINDOW_S:.0f}"


def _start(time: datetime, step_s: int) -> int:
    return int(time.timestamp() // step_s * step_s)


def _local_items(events: Iterable[Person | Auction]) -> Iterator[Result]:
    local = set()
    for each in events:
        if isinstance(each, Person):
            if is_local(each):
                local.add(each.id)
        elif is_wanted(each) and each.seller in local:
            yield str(each.id), (each.seller, each.category)


def _hot_items(bids: Iterable[Bid]) -> Iterable[Result]:
    windows: defaultdict[int, Counter[int]] = defaultdict(Counter)
    for bid in bids:
        last = _start(bid.time, HOP_S)
        for start in range(last, last - WINDOW_S, -HOP_S):
            windows[start][bid.auction] += 1
    return ((str(start), hottest(counts)) for start, counts in windows.items())


def _highest_bids(bids: Iterable[Bid]) -> Iterable[Result]:
    highest: dict[str, tuple[int, int]] = {}
    for bid in bids:
        start = str(_start(bid.time, WINDOW_S))
        highest[start] = max(highest.get(start, (0, 0)), (bid.price, bid.id))
    return highest.items()


def _new_sellers(events: Iterable[Person | Auction]) -> Iterator[Result]:
    new = set()
    for each in events:
        if isinstance(each, Person):
            new.add(in_window(each.id, each.time))
        elif in_window(each.seller, each.time) in new:
            yield str(each.seller), (each.seller, _start(each.time, WINDOW_S))


def _sessions(bids: Iterable[Bid]) -> Iterator[Result]:
    sessions: dict[int, list[list[float]]] = {}
    for bid in bids:
        own, time = sessions.setdefault(bid.bidder, []), bid.time.timestamp()
        if not own or time >= own[-1][-1] + WINDOW_S:
            own.append([])
        own[-1].append(time)
    for bidder, own in sessions.items():
        for times in own:
            yield f"{bidder}/{int(times[0])}", (bidder, len(times))


class Query(NamedTuple):
    """What a query is called, which kinds of events it reads, and its results for those, given in order."""

    title: str
    kinds: Sequence[type]
    results: Callable[[Iterable[Any]], Iterable[Result]]


QUERIES = {
    1: Query("prices in euros", [Bid], lambda bids: map(euros, bids)),
    3: Query("local items", [Person, Auction], _local_items),
    5: Query("hot items", [Bid], _hot_items),
    7: Query("highest bid", [Bid], _highest_bids),
    8: Query("new sellers", [Person, Auction], _new_sellers),
    11: Query("sessions", [Bid], _sessions),
}
