"""`Absences`: when the engine last left a node without an answer."""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from contextlib import contextmanager

import msgspec

from ..executions import OUTAGES
from ..telemetry.failures import RECENT_S

__all__ = ["Absence", "Absences"]

_AWAY_S = 2.0
"""A shorter absence is not reported."""


class Absence(msgspec.Struct, frozen=True):
    """The engine was away for at least `lasted_s`, until `ago_s` ago."""

    lasted_s: float
    ago_s: float
    error: str


class Absences:
    """Watches the requests that keep a node in the cluster. It makes those anyway, so this costs none."""

    def __init__(self) -> None:
        self._since: float | None = None
        """If requests have failed in a row, when the first of them began."""
        self._error = ""
        self._latest: tuple[float, float, str] | None = None

    @property
    def recent(self) -> Absence | None:
        """The last absence, unless it is long over."""
        if self._latest is None:
            return None
        since, until, error = self._latest
        ago_s = asyncio.get_running_loop().time() - until
        return Absence(until - since, ago_s, error) if ago_s < RECENT_S else None

    @contextmanager
    def watching(self) -> Generator[None, None, None]:
        """Note whether the request within fails or is late."""
        loop = asyncio.get_running_loop()
        began, failed = loop.time(), False

        def late() -> None:
            # If this timer is late too, it is the node that has stood still.
            if self._since is None and loop.time() < began + 1.25 * _AWAY_S:
                self._since, self._error = began, "it gave no answer"

        timer = loop.call_later(_AWAY_S, late)
        try:
            yield
        except OUTAGES as error:
            failed, self._error = True, error.message
            self._since = began if self._since is None else self._since
            raise
        finally:
            timer.cancel()
            if self._since is not None and loop.time() - self._since >= _AWAY_S:
                self._latest = self._since, loop.time(), self._error
            if not failed:
                self._since = None
