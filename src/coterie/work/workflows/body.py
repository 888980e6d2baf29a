"""Drives the body of a workflow by hand, so that it awaits only what a journal can repeat. No I/O."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress
from contextvars import Context
from typing import Any

import msgspec

from ...kernel.telemetry.logs import ErrorGroups
from ...ports.bindings import Bindings, Key
from ...ports.context import CURRENT, Call
from .steps import BRANCHES, Asked, Body, Coro

__all__ = ["Ended", "PlayedBody", "Stuck"]

_STUBBORN = 100
"""How often `close` tries to end a body that keeps awaiting something in a `finally`."""


class Stuck(BaseException):
    """The run needs a person. The message says why, and what to do.

    It is not an `Exception`, so a body that catches all errors cannot swallow it.
    """


class Ended(msgspec.Struct, frozen=True):
    """A body has returned `value`, or raised `error`."""

    value: Any = None
    error: BaseException | None = None


class _NoHandles(Bindings):
    """What handles find in the body of a workflow: a read there could give another answer the next time."""

    def get(self, key: Key[object]) -> None:
        if key is ErrorGroups:  # A body may log.
            return
        used = key[1] if isinstance(key, tuple) else key
        raise Stuck(f"the body used {used!r} directly, which cannot be replayed: do it in a step")


class PlayedBody:
    """The coroutine of a run, or of a branch of it. It runs in `context`, and changes that."""

    def __init__(self, node: str, coroutine: Coro[Any], calls: Body, context: Context) -> None:
        self.calls: Body = calls
        self._node = node
        self._coroutine: Any = coroutine
        self._context = context
        self._has_begun = False
        self._awaits_a_call = False
        context.run(CURRENT.set, Call(node, _NoHandles(), execution=calls))

    def resume(self, value: Any, error: BaseException | None) -> Asked | Ended:
        """Give the body the result of what it awaits, and return what it awaits next, or how it has ended."""
        answer, self._has_begun = (value, error) if self._has_begun else None, True
        self._awaits_a_call = False
        try:
            asked = self._context.run(self._coroutine.send, answer)
        except StopIteration as stop:
            return Ended(stop.value)
        except KeyboardInterrupt:
            raise
        except BaseException as left:  # noqa: BLE001 - even `sys.exit()`: nobody has asked the node to end
            return Ended(error=left)
        if not isinstance(asked, Asked):
            frame = self._coroutine.cr_frame
            where = f"{frame.f_code.co_filename}:{frame.f_lineno}"
            return Ended(
                error=Stuck(
                    f"the body awaits something at {where} that cannot be replayed: do it in a step, "
                    "or use coterie's own `sleep`, `gather` and `first`"
                )
            )
        asked.call.body.pending.pop(asked.call.position, None)
        self._awaits_a_call = True
        return asked

    def next_branch(self, position: str, number: int, rest: Iterator[Any]) -> PlayedBody | Ended | None:
        """Return a branch of the call at `position`, or the error of `rest`, or None if that has no more.

        `rest` may be a generator that calls `step`, so it runs as a part of this body.
        """
        try:
            coroutine = self._context.run(next, rest)
        except StopIteration:
            return None
        except KeyboardInterrupt:
            raise
        except BaseException as left:  # noqa: BLE001 - as in `resume`
            return Ended(error=left)
        if not hasattr(coroutine, "send"):
            return Ended(error=Stuck(f"a branch must be {BRANCHES}, not {coroutine!r:.100}"))
        return PlayedBody(self._node, coroutine, self.calls.branch(position, number), self._context.copy())

    def close(self) -> None:
        """End the body. Its `finally` blocks run, but cannot await anything."""
        if self._awaits_a_call:
            self._awaits_a_call = False
            with suppress(Exception, Stuck, GeneratorExit):
                self._unwind()
        for _ in range(_STUBBORN):
            with suppress(Exception, Stuck):  # A `finally` may miss the result that the body waits for.
                self._context.run(self._coroutine.close)
                return
        # It catches everything. If it were collected elsewhere, `step` would raise, and it might never stop.
        self._context.run(setattr, self, "_coroutine", None)

    def _unwind(self) -> None:
        """Raise `GeneratorExit` from each call that the body awaits, until it ends or swallows that.

        Python's own `close` would drop a helper that awaits in a `finally`, and raise a `RuntimeError` in
        its caller.
        """
        for _ in range(_STUBBORN):
            self.calls.names = set()  # A loop that tries a named step again must get as far as its `await`.
            asked = self._context.run(self._coroutine.send, (None, GeneratorExit()))
            if not isinstance(asked, Asked) or asked.handling is sys.exception():
                return
