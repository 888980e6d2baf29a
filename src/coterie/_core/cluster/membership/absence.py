"""Records the most recent period in which the engine did not respond to a node."""

import asyncio
from collections.abc import Generator
from contextlib import contextmanager

import msgspec

from ...effects import OUTAGES
from ...telemetry.failures import RECENT_S

_AWAY_S = 2.0
"""An engine outage that is shorter than this is not reported."""


class Absence(msgspec.Struct, frozen=True):
    """An outage of the engine that lasted at least `lasted_s` and ended `ago_s` seconds ago."""

    lasted_s: float
    ago_s: float
    error: str


class EngineOutages:
    """Detects engine outages from the node's membership requests, so that it needs no requests of its own."""

    def __init__(self) -> None:
        self._since: float | None = None
        """When the current series of failed requests started, or None if the last request succeeded."""
        self._error = ""
        self._latest: tuple[float, float, str] | None = None

    @property
    def recent(self) -> Absence | None:
        """The most recent outage, or None if there was none within `RECENT_S`."""
        if self._latest is None:
            return None
        since, until, error = self._latest
        ago_s = asyncio.get_running_loop().time() - until
        return Absence(until - since, ago_s, error) if ago_s < RECENT_S else None

    @contextmanager
    def watching(self) -> Generator[None]:
        """Record whether the request inside the `with` block fails or is slow."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        failed = False

        def late() -> None:
            # If this timer is late too, then the node was paused, and the engine is not to blame.
            if self._since is None and loop.time() < began + 1.25 * _AWAY_S:
                self._since = began
                self._error = "it did not respond"

        timer = loop.call_later(_AWAY_S, late)
        try:
            yield
        except OUTAGES as error:
            failed = True
            self._error = error.message
            self._since = began if self._since is None else self._since
            raise
        finally:
            timer.cancel()
            if self._since is not None and loop.time() - self._since >= _AWAY_S:
                self._latest = self._since, loop.time(), self._error
            if not failed:
                self._since = None
