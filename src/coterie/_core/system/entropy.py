"""The operating system's randomness."""

import random
import secrets
import time

_ALPHABET = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"  # Crockford's base 32: no I, L, O, U
_PAIRS = [first + second for first in _ALPHABET for second in _ALPHABET]
_SHIFTS = range(120, -1, -10)


class SystemEntropy:
    """`Entropy` from the operating system. `random` and `randbelow` use a generator seeded by the system."""

    __slots__ = ("_random",)

    def __init__(self) -> None:
        self._random = random.Random()  # noqa: S311 - jitter and choice, as the port says; secrets come from `secrets`

    def random(self) -> float:
        return self._random.random()

    def randbelow(self, bound: int) -> int:
        return self._random.randrange(bound)

    def identifier(self) -> str:
        number = (int(time.time() * 1000) << 80) | secrets.randbits(80)
        return "".join([_PAIRS[(number >> shift) & 1023] for shift in _SHIFTS])

    def secret(self, length: int) -> bytes:
        return secrets.token_bytes(length)
