"""The floor of the `nexmark` benchmark: a plain loop.

Like Coterie, it decodes its events from a SQLite file, and writes its results to it by key, synced.
"""

import sqlite3
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec

from ._nexmark_events import (
    QUERIES,
    Event,
    Result,
)


class _File:
    """A table of events, and one of results."""

    def __init__(self, folder: Path, events: Sequence[Event]) -> None:
        self._db = sqlite3.connect(folder / "peer.db")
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
