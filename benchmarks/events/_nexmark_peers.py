"""The other candidates of the `nexmark` benchmark: Bytewax, and a plain loop.

Like Coterie, both decode their events from a SQLite file, and write their results to it by key, synced. So a
result that Bytewax repeats after a crash takes effect once. `make bench` installs Bytewax.
"""

import sqlite3
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from datetime import timedelta
from importlib import import_module
from operator import attrgetter
from pathlib import Path
from typing import Any

import msgspec

from ._nexmark_events import (
    HOP_S,
    QUERIES,
    START,
    WINDOW_S,
    Auction,
    Event,
    Person,
    Result,
    counted,
    euros,
    hottest,
    is_local,
    is_wanted,
)


_BATCH = 1000
_WINDOW = timedelta(seconds=WINDOW_S)


class _File:
    """A table of events, and one of results."""

    def __init__(self, folder: Path, events: Sequence[Event]) -> None:
        self._db = sqlite3.connect(folder / "peer.db", check_same_thread=False)
        self._db.executescript(
            "PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL; CREATE TABLE events (kind, value);"
            "CREATE TABLE results (key PRIMARY KEY, value) WITHOUT ROWID"
        )
        with self._db:
            rows = ((type(each).__name__, msgspec.msgpack.encode(each)) for each in events)
            self._db.executemany("INSERT INTO events VALUES (?, ?)", rows)

    def read(self, *kinds: type[Any]) -> Iterator[Any]:
        decoders: dict[str, Callable[[bytes], Any]] = {
            kind.__name__: msgspec.msgpack.Decoder(kind).decode for kind in kinds
        }
        query = f"SELECT kind, value FROM events WHERE kind IN ({', '.join('?' * len(kinds))})"
        return (decoders[kind](value) for kind, value in self._db.execute(query, [*decoders]))

    def write_batch(self, results: Iterable[Result]) -> None:
        with self._db:
            rows = ((key, msgspec.msgpack.encode(value)) for key, value in results)
            self._db.executemany("INSERT OR REPLACE INTO results VALUES (?, ?)", rows)

    def check(self, expected: Mapping[str, tuple[int, int]]) -> None:
        rows = self._db.execute("SELECT key, value FROM results")
        assert {key: tuple(msgspec.msgpack.decode(value)) for key, value in rows} == expected, "wrong results"

    def close(self) -> None:
        self._db.close()


def raw(query: int, events: Sequence[Event], expected: Mapping[str, tuple[int, int]], folder: Path) -> float:
    """Return the CPU time of a loop that keeps its state in memory, and commits once."""
    with closing(_File(folder, events)) as file:
        began = time.process_time()
        file.write_batch(QUERIES[query].results(file.read(*QUERIES[query].kinds)))
        took_s = time.process_time() - began
        file.check(expected)
    return took_s


def _results(query: int, first: Any, second: Any = None) -> Any:
    """Return the stream of a query's results, given a stream for each kind of its events."""
    op, win = import_module("bytewax.operators"), import_module("bytewax.operators.windowing")
    # Its watermark would rise with the system's time, which makes a backlog late on a slow machine.
    clock = win.EventClock(attrgetter("time"), timedelta(seconds=5), lambda: START, lambda _: None)
    tumbling = win.TumblingWindower(_WINDOW, START)

    def windows(out: Any, step_s: int, result: Callable[[str, int, Any], Result]) -> Any:
        """Call `result` with the key, the start and the value of each window."""
        zero = int(START.timestamp())
        return op.map("results", out.down, lambda x: result(x[0], zero + x[1][0] * step_s, x[1][1]))

    if query == 1:
        return op.map("euros", first, euros)
    if query == 3:
        people = op.key_on("people", op.filter("local", first, is_local), lambda each: str(each.id))
        auctions = op.key_on("sellers", op.filter("wanted", second, is_wanted), lambda each: str(each.seller))
        pairs = op.stateful_flat_map("pairs", op.merge("both", people, auctions), _pair)
        return op.map("results", pairs, lambda each: (str(each[1].id), (each[1].seller, each[1].category)))
    if query == 5:
        bids = op.key_on("all", first, lambda _: "all")
        hopping = win.SlidingWindower(_WINDOW, timedelta(seconds=HOP_S), START)
        counts = win.fold_window("counts", bids, clock, hopping, dict, counted, None, ordered=False)
        return windows(counts, HOP_S, lambda _, start, value: (str(start), hottest(value)))
    if query == 7:
        bids = op.key_on("all", first, lambda _: "all")
        highest = win.max_window("highest", bids, clock, tumbling, attrgetter("price", "id"))
        return windows(highest, WINDOW_S, lambda _, start, bid: (str(start), (bid.price, bid.id)))
    if query == 8:
        people = op.key_on("people", first, lambda each: str(each.id))
        auctions = op.key_on("sellers", second, lambda each: str(each.seller))
        pairs = win.join_window("new", clock, tumbling, people, auctions, emit_mode="complete", ordered=False)
        return windows(pairs, WINDOW_S, lambda person, start, _: (person, (int(person), start)))
    bids, gaps = op.key_on("bidders", first, lambda bid: str(bid.bidder)), win.SessionWindower(_WINDOW)
    sessions = win.fold_window("sessions", bids, clock, gaps, lambda: (0, 0), _count, None, ordered=False)
    return windows(sessions, 0, lambda bidder, _, value: (f"{bidder}/{value[0]}", (int(bidder), value[1])))


def _pair(state: list[Auction] | Person | None, event: Person | Auction) -> tuple[object, list[Auction]]:
    """Hold the auctions of a seller until the seller is known."""
    if isinstance(event, Person):
        return event, state if isinstance(state, list) else []
    if isinstance(state, Person):
        return state, [event]
    (waiting := state or []).append(event)
    return waiting, []


def _count(session: tuple[int, int], bid: Event) -> tuple[int, int]:
    """Return the start of a session, and the number of its bids. These come in order, so none are merged."""
    return session[0] or int(bid.time.timestamp()), session[1] + 1


def bytewax(
    query: int, events: Sequence[Event], expected: Mapping[str, tuple[int, int]], folder: Path
) -> float:
    """Return the CPU time of one worker that saves its state every ten seconds, as by default."""
    op, outputs, recovery, testing = (
        import_module(f"bytewax.{name}") for name in ("operators", "outputs", "recovery", "testing")
    )
    (snapshots := folder / "recovery").mkdir()
    recovery.init_db_dir(snapshots, 1)
    with closing(_File(folder, events)) as file:
        writer = type("Writer", (outputs.StatelessSinkPartition,), {"write_batch": file.write_batch})
        sink = type("Sink", (outputs.DynamicSink,), {"build": lambda *_: writer()})
        flow = import_module("bytewax.dataflow").Dataflow("nexmark")
        streams = (
            op.input(kind.__name__, flow, testing.TestingSource(file.read(kind), _BATCH))
            for kind in QUERIES[query].kinds
        )
        op.output("out", _results(query, *streams), sink())
        began = time.process_time()
        testing.run_main(flow, recovery_config=recovery.RecoveryConfig(snapshots))
        took_s = time.process_time() - began
        file.check(expected)
    return took_s
