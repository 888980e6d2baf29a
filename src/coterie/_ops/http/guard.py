"""Cancels a request that takes too long, or whose client has disconnected."""

import asyncio
import enum
from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import Self

from coterie._core.errors import DeadlineExceeded, Unavailable

from .problems import HttpError
from .request import Disconnected, Receive

_QUICK_S = 0.05
"""Requests that finish within this time are not monitored."""
_MARGIN_S = 1.0


class _Reason(enum.Enum):
    SLOW_BODY = enum.auto()
    DEADLINE = enum.auto()
    DISCONNECTED = enum.auto()
    CLOSING = enum.auto()


class RequestGuard:
    """A context manager that may cancel the current task, and then raises an error with the reason.

    Most requests are quick, and cost only one timer that never fires. After 50 ms a request gets a time limit
    for its body, and later a task that waits for the client to disconnect.
    """

    __slots__ = (
        "_body_timeout_s",
        "_cancelling",
        "_checker",
        "_reason",
        "_receive",
        "_slow",
        "_task",
        "_timeout_s",
        "_timer",
        "_watcher",
    )

    def __init__(self, receive: Receive, *, body_timeout_s: float) -> None:
        self._receive = receive
        self._body_timeout_s = body_timeout_s
        self._timeout_s: float | None = None
        self._slow = False
        self._reason: _Reason | Exception | None = None
        self._checker: asyncio.Task[None] | None = None
        self._watcher: asyncio.Task[None] | None = None

    def __enter__(self) -> Self:
        task = asyncio.current_task()
        if task is None:
            raise RuntimeError("a request must run in a task, so that it can be cancelled")
        self._task = task
        self._cancelling = task.cancelling()
        self._timer = task.get_loop().call_later(_QUICK_S, self._after_quick)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.answered()
        # As in asyncio.timeout: if other code has also cancelled the task, that cancellation takes
        # precedence.
        if self._reason is None or self._task.uncancel() > self._cancelling:
            return
        if kind is asyncio.CancelledError:
            raise self._error() from error

    def called(self, timeout_s: float, *, watch_now: bool = False) -> None:
        """Record that the body has been read, and that the call may take `timeout_s` from now.

        The backend enforces that deadline; if it fails to, the guard cancels the request a second later. With
        `watch_now`, the guard immediately starts watching for the client to disconnect.
        """
        self._timeout_s = timeout_s
        if self._slow or watch_now:
            self._timer.cancel()
            self._watch()

    def answered(self) -> None:
        """Record that the call has finished. The guard sets no time limit on sending the result."""
        self._timer.cancel()
        if self._watcher is not None:
            self._watcher.cancel()
        if self._checker is not None:
            self._checker.cancel()

    def keep_checking(self, check: Callable[[], Awaitable[None]], every_s: float) -> None:
        """Call `check` periodically until the call finishes.

        If it raises, the request fails with its error.
        """

        async def repeat() -> None:
            try:
                while True:
                    await asyncio.sleep(every_s)
                    await check()
            except Exception as error:  # noqa: BLE001 - raised in the request's task
                self._cancel(error)

        self._checker = asyncio.create_task(repeat())

    def close(self) -> None:
        """Cancel the request because the server is closing."""
        self._cancel(_Reason.CLOSING)

    def _after_quick(self) -> None:
        if self._timeout_s is not None:
            self._watch()
            return
        self._slow = True
        remaining = self._body_timeout_s - _QUICK_S
        self._timer = self._task.get_loop().call_later(remaining, self._cancel, _Reason.SLOW_BODY)

    def _watch(self) -> None:
        loop = self._task.get_loop()
        self._timer = loop.call_later((self._timeout_s or 0) + _MARGIN_S, self._cancel, _Reason.DEADLINE)
        self._watcher = loop.create_task(self._wait_disconnected())

    async def _wait_disconnected(self) -> None:
        while (await self._receive())["type"] not in {"http.disconnect", "websocket.disconnect"}:
            pass
        self._cancel(_Reason.DISCONNECTED)

    def _cancel(self, reason: _Reason | Exception) -> None:
        if self._reason is None:
            self._reason = reason
            self._task.cancel()

    def _error(self) -> Exception:
        match self._reason:
            case Exception():
                return self._reason
            case _Reason.SLOW_BODY:
                return HttpError(
                    408,
                    f"the body did not arrive within {self._body_timeout_s:g} s",
                    headers=[(b"connection", b"close")],
                )
            case _Reason.DEADLINE:
                return DeadlineExceeded(f"the call took longer than {self._timeout_s:g} s")
            case _Reason.CLOSING:
                return Unavailable("the node is shutting down", hint="try another node")
            case _:
                return Disconnected()
