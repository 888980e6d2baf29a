"""Drives the body of a workflow by hand, so that it awaits only what a journal can repeat. No I/O."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import Context
from typing import Any

import msgspec

from ...kernel.telemetry.logs import ErrorGroups
from ...ports.bindings import Bindings, Key
from ...ports.context import CURRENT, Call
from .coroutines import abandon
from .steps import BRANCHES, Asked, Body, Coro

__all__ = ["Ended", "PlayedBody", "Stuck", "Unclosed"]

_STUBBORN = 100
"""How often `close` tries to end a body that keeps awaiting something in a `finally`."""


class Stuck(BaseException):
    """The run needs a person. The message says why, and what to do.

    It is not an `Exception`, so a body that catches all errors cannot swallow it.
    """


class Unclosed(Stuck):
    """The body has left a generator that has yet to clean up. Even a cancel waits for that."""

    def __init__(self, generator: str) -> None:
        super().__init__(
            f"the body has left the generator {generator!r} early, so that it cannot clean up. Use it within "
            f"`async with contextlib.aclosing({generator}(...))`, and resume the run. If steps have run "
            "since it was left, that block must include them"
        )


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
        self._coroutine = coroutine
        self._context = context
        self._awaits_a_call = False
        context.run(CURRENT.set, Call(node, _NoHandles(), execution=calls))

    def resume(self, value: Any, error: BaseException | None) -> Asked | Ended:
        """Give the body the result of what it awaits, and return what it awaits next, or how it has ended."""
        answer = [value, error] if self._awaits_a_call else None
        self._awaits_a_call = False
        try:
            asked = self._run(self._coroutine.send, answer)
        except StopIteration as stop:
            return Ended(stop.value)
        except KeyboardInterrupt:
            raise
        except BaseException as left:  # noqa: BLE001 - even `sys.exit()`: nobody has asked the node to end
            return Ended(error=left)
        if not isinstance(asked, Asked):
            frame = getattr(self._coroutine, "cr_frame", None)
            where = f"at {frame.f_code.co_filename}:{frame.f_lineno}" if frame else "in a generator"
            self._run(abandon, self._coroutine)
            return Ended(
                error=Stuck(
                    f"the body awaits something {where} that cannot be replayed: do it in a step, "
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
            coroutine = self._run(next, rest)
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
        """End the body. Its `finally` blocks run, but cannot await anything.

        Each call that it awaits raises `GeneratorExit`. Python's own `close` would drop a helper that awaits
        in a `finally`, and raise a `RuntimeError` in its caller.
        """
        if not self._awaits_a_call:
            return
        self._awaits_a_call = False
        with suppress(BaseException):  # A `finally` may miss the result of the call, or pass on a cancel.
            for _ in range(_STUBBORN):
                asked = self._run(self._coroutine.send, [None, GeneratorExit()])
                if not isinstance(asked, Asked) or asked.handling is sys.exception():
                    break  # It has swallowed the error.
            self._run(abandon, self._coroutine)

    def _run(self, function: Callable[[Any], Any], argument: object) -> Any:
        return self.calls.generators.track(self._context, function, argument)
