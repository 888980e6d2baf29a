"""The methods of `App` that declare shared state."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Concatenate, TypeForm, overload

from ..effects import Key
from ..kernel.declarations import Declarations, checked_function, checked_name
from ..ports.guarantees import Durability
from .kinds import declare_map
from .strong_map import StrongMap
from .transactions import Transaction, Transactional


class StateDeclarations(Declarations):
    """The part of `App` that declares maps and transactions."""

    def map[V](self, name: str, tp: TypeForm[V], *, durability: Durability = Durability.NONE) -> StrongMap[V]:
        """Declare a linearizable map from strings to values of type `tp`, stored in the engine.

        Args:
            name: Identifies the map's data in the engine.
            tp: The type of the values.
            durability: The minimum that the engine must guarantee for the map's writes. A node does not start
                on an engine that guarantees less.
        """
        mapping = StrongMap(
            checked_name("a map", name), tp, durability=durability, payload_hook=self._payload_hook
        )
        return declare_map(self, mapping)

    @overload
    def transactional[**P, R](
        self, function: Callable[Concatenate[Transaction, P], Awaitable[R]], /, *, key: Key | None = None
    ) -> Transactional[P, R]: ...
    @overload
    def transactional[**P, R](
        self, /, *, key: Key
    ) -> Callable[[Callable[Concatenate[Transaction, P], Awaitable[R]]], Transactional[P, R]]: ...
    def transactional(self, function: Any = None, /, *, key: Key | None = None) -> Any:
        """Turn a function of `(txn, ...)` into a transaction over strong maps. Callers leave out `txn`.

        When a task, step or handler is retried, a call of a module-level function is recognized by its name
        and its arguments. A nested function or a method instead runs again on its recorded reads, and must
        make the same writes. If it cannot, because it writes a timestamp or a random id, pass a `key` that
        names the item that the function has captured.

        Args:
            function: An `async def` that takes a `Transaction` first.
            key: Identifies the transaction in code that is retried.
        """
        if function is None:
            return partial(self.transactional, key=key)
        checked_function("a transaction", function, "txn")
        return self._presence.adopt(Transactional(function, key))
