"""How an app declares shared state."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Concatenate, Literal, ParamSpec, TypeVar, overload

from ..errors import InvalidConfiguration, Unsupported
from ..kernel.declarations import Declarations, checked_function, checked_name
from coterie.access.rules import Who
from ..ports.guarantees import Durability
from coterie.replicated.crdt import Mergeable
from coterie.replicated.large.maps import LargeMap
from coterie.replicated.merged.maps import MergedMap
from .strong.maps import StrongMap
from .strong.transactions import Transaction, Transactional
from coterie.two_phase.coordinator import Database

__all__ = ["StateDeclarations"]

P = ParamSpec("P")
R = TypeVar("R")
V = TypeVar("V")
M = TypeVar("M", bound="Mergeable")


class _MapName:
    """Maps of all kinds share one set of names."""

    def __init__(self, name: str) -> None:
        self.name = name


class StateDeclarations(Declarations):
    """The methods of an app that declare shared state."""

    @property
    def maps(self) -> Mapping[str, StrongMap[Any]]:
        """The strong maps, by name."""
        return self.declared(StrongMap)

    @overload
    def map(
        self,
        name: str,
        tp: type[V],
        *,
        consistency: Literal["strong"] = "strong",
        durability: Durability = Durability.NONE,
        read: Who | None = None,
        write: Who | None = None,
    ) -> StrongMap[V]: ...
    @overload
    def map(
        self,
        name: str,
        tp: type[M],
        *,
        consistency: Literal["eventual", "causal"],
        copied: bool = True,
        ttl_s: float | None = None,
        read: Who | None = None,
        write: Who | None = None,
    ) -> MergedMap[M]: ...
    def map(
        self,
        name: str,
        tp: type[Any],
        *,
        consistency: str = "strong",
        copied: bool = True,
        ttl_s: float | None = None,
        durability: Durability = Durability.NONE,
        read: Who | None = None,
        write: Who | None = None,
    ) -> StrongMap[Any] | MergedMap[Any]:
        """Declare a map of values of type `tp`.

        A strong map lives in the engine. An `eventual` or `causal` one holds a mergeable type. Every node has
        a copy of it, and the engine keeps its changes. With `ttl_s`, its keys expire so many seconds after
        their last update. With `copied=False`, an eventual map may be larger than a node: no node has a copy,
        and each operation goes to the engine of `--rows`, or else to the Store.

        `durability` is the least that the engine must guarantee for its writes; a node does not start
        on an engine that gives less. `read` and `write` say which principals the app's code may do that for.
        """
        self.restrict("read", name, read)
        self.restrict("write", name, write)
        self.declare("map", _MapName(checked_name("a map", name)))
        if consistency != "strong":
            merged = (MergedMap if copied else LargeMap)(name, tp, consistency=consistency, ttl_s=ttl_s)
            if not copied and self.payload_hook.is_active:
                raise Unsupported(
                    f"the map {name!r} has copied=False, and cannot be used in an app with a payload codec: "
                    "the engine has to compare the elements of its values",
                    hint="use a copied or a strong map",
                )
            if durability > Durability.POWER_LOSS:
                raise InvalidConfiguration(
                    f"durability does not apply to the {consistency} map {name!r}",
                    hint="a write with durable=True is as safe as the engine's Log",
                )
            self.features.add("replication" if copied else "large maps")
            self.features.update({"sessions"} if consistency == "causal" else ())
            return self.declare("map", merged)
        if not copied:
            raise InvalidConfiguration(f"the strong map {name!r} is never copied", hint="remove copied=False")
        if ttl_s is not None:
            raise InvalidConfiguration(
                f"the strong map {name!r} takes no ttl_s=", hint="give it to each put or update"
            )
        return self.declare("map", StrongMap(name, tp, durability=durability, payload_hook=self.payload_hook))

    @property
    def databases(self) -> Mapping[str, Database]:
        """The other databases, by name."""
        return self.declared(Database)

    def database(self, name: str, url: str = "") -> Database:
        """Declare an SQL database, which transactions can change together with the app's own state.

        `Transaction.connection` leads there. It is PostgreSQL: either the engine's own database, or one with
        `max_prepared_transactions` above 0. Without a `url`, the environment variable
        `COTERIE_DATABASE_<NAME>` has it, so that no password need stand in the program.
        """
        return self.declare("database", Database(name, url))

    def transactional(
        self, function: Callable[Concatenate[Transaction, P], Awaitable[R]], /
    ) -> Transactional[P, R]:
        """Make a function of `(txn, ...)` a transaction over strong maps, called without the `txn`."""
        checked_function("a transaction", function, "txn")
        return self.adopt(Transactional(function))
