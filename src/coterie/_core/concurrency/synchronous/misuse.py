"""Wraps the async methods of handles: they find their node, and refuse a call that would lose its effect."""

import inspect
import sys
from collections.abc import Callable
from functools import partial, wraps
from types import CodeType
from typing import Any, Protocol, cast

from ...errors import InvalidArgument
from .forwarding import forward, forward_block, forward_items
from .portal import has_loop
from .presence import Presence

_NEEDS_NO_NODE = "_coterie_needs_no_node"
_BRIDGES = frozenset({"run_coroutine_threadsafe", "call_soon_threadsafe", "run_until_complete"})
"""The functions that pass a coroutine to an event loop. asgiref's `async_to_sync` uses them too."""


class _Handle(Protocol):
    _presence: Presence


def needs_no_node[F: Callable[..., Any]](method: F) -> F:
    """Mark a method that only calls the application's own function, so that it does not connect."""
    vars(method)[_NEEDS_NO_NODE] = True
    return method


def joining_node[F: Callable[..., Any]](method: F, presence: Presence | None = None) -> F:
    """Wrap a method that is used with `async for`, so that it finds its node or connection."""
    if method.__globals__ is globals():  # The method is inherited, and already wrapped.
        return method

    @wraps(method)
    def joining(self: _Handle, /, *args: object, **kwargs: object) -> object:
        app = presence or self._presence
        if app.is_at_hand():
            return method(self, *args, **kwargs)
        return forward_items(app, partial(method, self, *args, **kwargs))

    return cast("F", joining)


def require_event_loop[F: Callable[..., Any]](method: F, presence: Presence | None = None) -> F:
    """Wrap a method that returns an awaitable, so that it raises if its caller cannot await the result.

    If no node or connection of the app runs on the caller's loop, the call is forwarded to one.
    `presence` is needed for a method of an object that is not a `Synchronous`.
    """
    if method.__globals__ is globals():  # The method is inherited, and already wrapped.
        return method

    @wraps(method)
    def checked(self: _Handle, /, *args: Any, **kwargs: Any) -> Any:
        if not has_loop() and not _awaits_or_hands_over(sys._getframe(1).f_code):
            call = "" if method.__name__ == "__call__" else f".{method.__name__}"
            name = getattr(self, "name", None)
            name = name if isinstance(name, str) else "handle"
            raise InvalidArgument(
                f"{name}{call}(...) is for async code, and would do nothing here",
                hint=f"in synchronous code, write {name}.sync{call}(...)",
            )
        app = presence or self._presence
        if app.is_at_hand() or hasattr(method, _NEEDS_NO_NODE):
            return method(self, *args, **kwargs)
        if method.__name__ == "__aenter__":
            return forward_block(app, cast("Any", self))
        return forward(app, partial(method, self, *args, **kwargs))

    return cast("F", checked)


def _awaits_or_hands_over(code: CodeType) -> bool:
    """Return whether `code` can use a coroutine without a running loop.

    That is true of a workflow body that is being replayed, and of code that calls one of the `_BRIDGES`.
    """
    return bool(code.co_flags & inspect.CO_COROUTINE) or not _BRIDGES.isdisjoint(code.co_names)
