"""How an app declares shared state."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Concatenate, ParamSpec, TypeVar, overload

from ..kernel.declarations import Declarations, checked_function, checked_name
from ..kernel.executions import Key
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

    @overload
    def transactional(
        self, function: Callable[Concatenate[Transaction, P], Awaitable[R]], /, *, key: Key | None = None
    ) -> Transactional[P, R]: ...
    @overload
    def transactional(
        self, /, *, key: Key
    ) -> Callable[[Callable[Concatenate[Transaction, P], Awaitable[R]]], Transactional[P, R]]: ...
    def transactional(self, function: Any = None, /, *, key: Key | None = None) -> Any:
        """Make a function of `(txn, ...)` a transaction over strong maps, called without the `txn`.

        A retry of a task, step or handler recognises a module-level function by its name and its arguments.
        A nested function or a method runs again on its recorded reads, and must make the same writes. If it
        cannot, because it writes a time or a random id, give it a `key` that names the item it has captured.
        """
        if function is None:
            return partial(self.transactional, key=key)
        checked_function("a transaction", function, "txn")
        return self.presence.adopt(Transactional(function, key))
