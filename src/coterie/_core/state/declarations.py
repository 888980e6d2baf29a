"""How an app declares shared state."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Concatenate, ParamSpec, TypeVar

from ..kernel.declarations import Declarations, checked_function, checked_name
from ..ports.guarantees import Durability
from .maps import declare_map
from .strong.maps import StrongMap
from .strong.transactions import Transaction, Transactional

__all__ = ["StateDeclarations"]

P = ParamSpec("P")
R = TypeVar("R")
V = TypeVar("V")


class StateDeclarations(Declarations):
    """The methods of an app that declare shared state."""

    def map(self, name: str, tp: type[V], *, durability: Durability = Durability.NONE) -> StrongMap[V]:
        """Declare a map from strings to values of type `tp`. It lives in the engine, and is linearizable.

        `durability` is the least that the engine must guarantee for its writes; a node does not start
        on an engine that gives less.
        """
        mapping = StrongMap(
            checked_name("a map", name), tp, durability=durability, payload_hook=self.payload_hook
        )
        return declare_map(self, mapping)

    def transactional(
        self, function: Callable[Concatenate[Transaction, P], Awaitable[R]], /
    ) -> Transactional[P, R]:
        """Make a function of `(txn, ...)` a transaction over strong maps, called without the `txn`."""
        checked_function("a transaction", function, "txn")
        return self.presence.adopt(Transactional(function))
