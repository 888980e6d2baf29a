"""The `Entropy` port, from which Coterie gets all random numbers and identifiers."""

from typing import Protocol


class Entropy(Protocol):
    """A source of random numbers, unique identifiers and secrets."""

    def random(self) -> float:
        """Return a float in [0, 1), for jitter and random choices. Not for secrets."""
        ...

    def randbelow(self, bound: int) -> int:
        """Return an int in [0, bound); `bound` is at least 1. Not for secrets."""
        ...

    def identifier(self) -> str:
        """Return a unique identifier of 26 characters.

        The identifier has the form of a ULID: a 48-bit time in milliseconds and 80 random bits, in base 32.
        Identifiers sort by time, but only as a convenience for humans: do not rely on it.
        """
        ...

    def secret(self, length: int) -> bytes:
        """Return `length` random bytes that are safe for keys and nonces."""
        ...
