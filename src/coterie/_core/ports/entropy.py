"""The `Entropy` port: Coterie takes all random numbers and identifiers from here."""

from __future__ import annotations

from typing import Protocol

__all__ = ["Entropy"]


class Entropy(Protocol):
    def random(self) -> float:
        """Return a float in [0, 1), for jitter and choice. Not for secrets."""
        ...

    def randbelow(self, bound: int) -> int:
        """Return an int in [0, bound); `bound` is at least 1. Not for secrets."""
        ...

    def identifier(self) -> str:
        """Return 26 characters that no other call returns.

        They have the form of a ULID: 48 bits for the time in milliseconds and 80 random bits, in base 32.
        That they sort by time is a convenience for people: do not rely on it.
        """
        ...

    def secret(self, length: int) -> bytes:
        """Return `length` random bytes that are safe for keys and nonces."""
        ...
