"""The types of `.sync`. Do not edit: `python docs/generate.py` writes this file."""

from typing import Self

class _Form:
    @property
    def sync(self) -> Self: ...

class BlockingRateLimit(_Form):
    def acquire(self, key: str = "", *, units: int = 1) -> None:
        """Take a permit for `units` of the rate limit for `key`."""
