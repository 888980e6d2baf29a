"""The declaration of an eventual, causal or large map, and the names of its data in the engine."""

from datetime import timedelta

from coterie._core.kernel.declarations import checked_name
from coterie._core.ranges import DAY_S, Range, in_seconds
from coterie.errors import InvalidArgument

from ..crdt import EMPTY, CrdtEntries, Kind, Mergeable, kind_of
from ..crdt.deadlines import has_expired

LARGE = "large"
"""The consistency level of a `LargeMap`, which is stored only in the engine."""
CAUSAL = "_causal"
"""The name of the log that all causal maps share. An eventual map has a log of its own name."""


class MapSpec[M: Mergeable]:
    """A map's name, value type, consistency level and TTL. The subclass `MergedMap` adds the operations."""

    def __init__(
        self,
        name: str,
        tp: type[M],
        *,
        consistency: str = "eventual",
        ttl_s: float | timedelta | None = None,
    ) -> None:
        ttl_s = in_seconds(ttl_s)
        if ttl_s is not None:
            Range(1, 3660 * DAY_S, unit="seconds").number(f"ttl_s of the map {name!r}", ttl_s)
        self.name: str = checked_name("a map", name)
        """The name under which it is declared."""
        self.type: type[M] = tp
        """The mergeable type of the values."""
        self._kind: Kind[M] = kind_of(tp)
        self.consistency: str = consistency
        """The map's consistency level."""
        self.ttl_s: float | None = ttl_s
        """Seconds after its last update at which a key expires."""
        self._log: str = CAUSAL if consistency == "causal" else name

    def _visible(self, entries: CrdtEntries, now_s: float) -> CrdtEntries:
        """Return the entries of a key, or none if it has expired."""
        return EMPTY if self.ttl_s and has_expired(entries, now_s) else entries

    def _no_transactions(self) -> InvalidArgument:
        """Return the error for using this map in a transaction."""
        return InvalidArgument(
            f"the {self.consistency} map {self.name!r} cannot be part of a transaction",
            hint="update it after the transaction, or in the handler of an event that it publishes",
        )


def describe_log(log: str) -> str:
    """Describe a log for an error message, in terms of the maps that it holds."""
    return "the causal maps" if log == CAUSAL else f"the map {log!r}"


def topic_of(app: str, log: str) -> str:
    """Return the topic of a log in the engine. No topic of a program begins with an underscore."""
    return f"{app}._copies.{log}"


def prefix_of(app: str, log: str) -> str:
    """Return the Store key prefix of a log's snapshots and outbox."""
    return f"{app}/copies/{log}/"
