"""The queries of Nexmark in Coterie. Each event takes effect once, and each result is an entry of a map."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import datetime
from operator import attrgetter
from pathlib import Path
from typing import Any

from coterie import App, Node, NodeConfig, Transaction
from coterie.events import Hopping, Join, Latest, SessionWindow, Sliding, Topic, Tumbling, View

from ._nexmark_events import (
    HOP_S,
    QUERIES,
    WINDOW_S,
    Auction,
    Bid,
    Event,
    Person,
    counted,
    euros,
    hottest,
    in_window,
    is_local,
    is_wanted,
    last_events,
)

_PATIENCE_S = 120.0
"""If results are still missing then, the benchmark fails."""
_TIME = attrgetter("time")


class Site:
    """An app with the topics of the auction site, and a map for the results of one query."""

    def __init__(self) -> None:
        self.app = App("nexmark")
        self.people = Topic(self.app, "people", Person, key=lambda each: str(each.id), partitions=1)
        self.auctions = Topic(self.app, "auctions", Auction, key=lambda each: str(each.seller), partitions=1)
        self.bids = Topic(self.app, "bids", Bid, key=lambda each: str(each.auction), partitions=1)
        self.results = self.app.map("results", tuple[int, int])
        self.emitted: dict[str, tuple[int, int]] = {}
        """What was written, committed or not. It tells when to look at the map."""

    def emit(self, txn: Transaction, key: str, value: tuple[int, int]) -> None:
        """Write a result."""
        txn.put(self.results, key, value)
        self.emitted[key] = value


def _parts(key: str) -> tuple[str, int]:
    """Return the key and the start of a window."""
    name, _, start = key.partition("/")
    return name, int(datetime.fromisoformat(start).timestamp())


def _prices_in_euros(site: Site) -> None:
    @site.bids.subscribe_many(group="euros", most=100)
    async def convert(bids: Sequence[Bid], txn: Transaction) -> None:
        for bid in bids:
            site.emit(txn, *euros(bid))


def _local_items(site: Site) -> None:
    def suggest(txn: Transaction, auction: Auction, seller: Person) -> None:
        if is_wanted(auction) and is_local(seller):
            site.emit(txn, str(auction.id), (seller.id, auction.category))

    Join(
        site.app,
        "local",
        site.auctions,
        site.people,
        window=Latest(),
        left_at=_TIME,
        right_at=_TIME,
        then=suggest,
    )


def _hot_items(site: Site) -> None:
    View(
        site.app,
        site.bids,
        into=site.app.map("counts", dict[int, int]),
        key=lambda _: "all",
        fold=counted,
        initial={},
        window=Hopping(WINDOW_S, every_s=HOP_S, keep_s=0),
        at=_TIME,
        then=lambda txn, key, counts: site.emit(txn, str(_parts(key)[1]), hottest(counts)),
    )


def _highest_bid(site: Site) -> None:
    View(
        site.app,
        site.bids,
        into=site.app.map("highest", tuple[int, int]),
        key=lambda _: "all",
        fold=lambda highest, bid: max(highest, (bid.price, bid.id)),
        initial=(0, 0),
        window=Tumbling(WINDOW_S, keep_s=0),
        at=_TIME,
        then=lambda txn, key, highest: site.emit(txn, str(_parts(key)[1]), highest),
    )


def _new_sellers(site: Site) -> None:
    def report(txn: Transaction, person: Person, _: Auction) -> None:
        site.emit(txn, str(person.id), (person.id, int(person.time.timestamp() // WINDOW_S * WINDOW_S)))

    Join(
        site.app,
        "new",
        site.people,
        site.auctions,
        window=Sliding(WINDOW_S),
        left_key=lambda person: in_window(person.id, person.time),
        right_key=lambda auction: in_window(auction.seller, auction.time),
        left_at=_TIME,
        right_at=_TIME,
        then=report,
    )


def _sessions(site: Site) -> None:
    def report(txn: Transaction, key: str, bids: int) -> None:
        bidder, start = _parts(key)
        site.emit(txn, f"{bidder}/{start}", (int(bidder), bids))

    View(
        site.app,
        site.bids,
        into=site.app.map("sessions", int),
        key=lambda bid: str(bid.bidder),
        fold=lambda n, _: n + 1,
        initial=0,
        window=SessionWindow(WINDOW_S),
        at=_TIME,
        then=report,
    )


_DECLARE: Mapping[int, Callable[[Site], None]] = {
    1: _prices_in_euros,
    3: _local_items,
    5: _hot_items,
    7: _highest_bid,
    8: _new_sellers,
    11: _sessions,
}


@asynccontextmanager
async def _running(site: Site, config: NodeConfig) -> AsyncIterator[None]:
    node = Node(site.app, config)
    await node.start()
    try:
        yield
    finally:
        await node.close()


async def _publish(config: NodeConfig, events: Sequence[Event]) -> None:
    """Leave a backlog, with a node that has no query."""
    site = Site()
    topics: dict[type, Topic[Any]] = {Person: site.people, Auction: site.auctions, Bid: site.bids}
    async with _running(site, config):
        for kind, topic in topics.items():
            await topic.publish_many(each for each in events if type(each) is kind)


async def measure(
    query: int, events: Sequence[Event], expected: Mapping[str, tuple[int, int]], folder: Path
) -> float:
    """Return the CPU time from the start of a node until it has stored the expected results."""
    config = NodeConfig(engine=f"sqlite:///{folder}/coterie.db", http="off")
    # A topic has no end, so further events close the last windows. Query 1 and joins report those, too.
    closing = last_events(QUERIES[query].kinds, events[-1].time)
    allowed = dict(QUERIES[query].results([*events, *closing]))
    await _publish(config, [*events, *closing])
    _DECLARE[query](site := Site())
    began = time.process_time()
    async with _running(site, config), asyncio.timeout(_PATIENCE_S):
        while True:
            await asyncio.sleep(0.05)
            if len(site.emitted) >= len(expected):
                took_s = time.process_time() - began
                stored = {item.key: item.value async for item in site.results.scan()}
                assert stored.items() <= allowed.items(), "wrong results"
                if expected.items() <= stored.items():
                    return took_s
                began = time.process_time() - took_s  # Looking does not count.
