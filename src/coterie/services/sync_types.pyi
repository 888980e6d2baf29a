"""The types of `.sync`. Do not edit: `python docs/generate.py` writes this file."""

from datetime import timedelta
from typing import Self

class _Form:
    @property
    def sync(self) -> Self: ...

class BlockingRateLimit(_Form):
    def acquire(self, key: str = "", *, units: int = 1) -> None:
        """Take a permit for `units` of the rate limit for `key`."""

class BlockingRemoteWorkflow[**P, R](_Form):
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Start a run and wait for its result. When used as a step, the run is a child of the caller."""
    def start(self, /, *args: P.args, **kwargs: P.kwargs) -> BlockingRemoteHandle[R]:
        """Start a run, and return its handle. The run continues whatever becomes of the caller."""
    def handle(self, id: str) -> BlockingRemoteHandle[R]:
        """Return the handle of a run that this app has started."""

class BlockingRemoteHandle[R](_Form):
    @property
    def id(self) -> str: ...
    def result(self, *, timeout_s: float | timedelta | None = None) -> R:
        """Poll until the run has ended, and return its result."""
    def status(self) -> str:
        """Return the status of the run, such as `"running"`, `"parked"` or `"done"`. Raises `NotFound`."""
    def cancel(self) -> None:
        """Cancel the run, as `Handle.cancel` does. Raises `Conflict` if it has reached its pivot."""
