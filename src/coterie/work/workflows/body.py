"""Drives the body of a workflow by hand, so that it awaits only what a journal can repeat. No I/O."""

from __future__ import annotations

from contextlib import suppress
from contextvars import copy_context
from typing import Any

from ...kernel.telemetry.logs import ErrorGroups
from ...ports.bindings import Bindings, Key
from ...ports.context import CURRENT, Call
from .steps import Awaited, Body, Coro

__all__ = ["PlayedBody", "Returned", "Stuck"]

_STUBBORN = 100
"""How often a body is closed that awaits something in a `finally`."""


class Stuck(BaseException):
    """The run needs a person. The message says why, and what to do.

    It is not an `Exception`, so a body that catches all errors cannot swallow it.
    """


class Returned:
    """The body has returned `value`."""

    __slots__ = ("value",)

    def __init__(self, value: Any) -> None:
        self.value: Any = value


class _NoHandles(Bindings):
    """What handles find in the body of a workflow: a read there could give another answer the next time."""

    def get(self, key: Key[object]) -> None:
        if key is ErrorGroups:  # A body may log.
            return
        used = key[1] if isinstance(key, tuple) else key
        raise Stuck(f"the body used {used!r} directly, which cannot be replayed: do it in a step")


class PlayedBody:
    """The coroutine of a run, or of a branch of it, in a context of its own."""

    def __init__(self, node: str, coroutine: Coro[Any], calls: Body, *, unsure: bool) -> None:
        self.unsure: bool = unsure
        """Whether an earlier owner may have begun the first step that has no record."""
        self._coroutine: Any = coroutine
        self.calls: Body = calls
        self._thrown: list[BaseException] = []
        self._context = copy_context()
        self._context.run(CURRENT.set, Call(node, _NoHandles(), execution=self.calls))

    def resume(self, value: Any, error: BaseException | None) -> Awaited | Returned:
        """Give the body the result of what it awaits, and return what it awaits next.

        Raises what leaves the body, and `Stuck` if it awaits something else.
        """
        try:
            if error is None:
                call = self._context.run(self._coroutine.send, value)
            else:
                self._thrown.append(error)
                call = self._context.run(self._coroutine.throw, error)
        except StopIteration as stop:
            if self.calls.pending:
                forgotten = ", ".join(map(repr, self.calls.pending.values()))
                raise Stuck(f"the body called {forgotten} without awaiting it") from None
            return Returned(stop.value)
        except (Exception, Stuck, KeyboardInterrupt):
            raise
        except BaseException as left:  # Nobody has asked the node to end.
            raise Stuck(f"the body raised {type(left).__name__}: {left}") from left
        if not isinstance(call, Awaited):
            frame = self._coroutine.cr_frame
            raise Stuck(
                f"the body awaits something at {frame.f_code.co_filename}:{frame.f_lineno} that cannot be "
                "replayed: do it in a step, or use coterie's own `sleep` and `gather`"
            )
        call.body.pending.pop(call.position, None)
        return call

    def is_failure_of_step(self, error: BaseException) -> bool:
        """Return whether `error`, which the body raised, came from one of its steps."""
        return any(error is thrown for thrown in self._thrown)

    def close(self) -> None:
        """End the body. Its `finally` blocks run, but cannot await anything."""
        for _ in range(_STUBBORN):
            with suppress(Exception, Stuck):  # A `finally` may miss the result that the body waits for.
                self._context.run(self._coroutine.close)
                return
