"""Dots, which identify updates, and version vectors, which summarize the dots that a replica has seen."""

from collections.abc import Iterator, Mapping
from itertools import compress, repeat
from operator import gt
from typing import Annotated

import msgspec

from coterie._core.codec.hooks import ENCODER
from coterie._core.codec.records import record_decoder

Dot = tuple[int, int]
"""A writer, and the number of one of its updates. Both are between 1 and 2**63 - 1."""

Positive = Annotated[int, msgspec.Meta(ge=1, le=2**63 - 1)]
Natural = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]

_read = record_decoder(dict[Positive, Natural], "a version vector")


class VersionVector(dict[int, int]):
    """The highest number seen of each writer. It has no gaps: a writer's updates are applied in order."""

    __slots__ = ()

    def covers(self, dot: Dot) -> bool:
        """Return whether `dot` was seen."""
        return dot[1] <= self.get(dot[0], 0)

    def dominates(self, other: Mapping[int, int]) -> bool:
        """Return whether every dot of `other` was seen."""
        return not any(self._behind(other))

    def _behind(self, other: Mapping[int, int]) -> Iterator[bool]:
        # No loop in Python: after many restarts there are thousands of writers.
        return map(gt, other.values(), map(self.get, other, repeat(0)), strict=False)

    def next(self, writer: int) -> Dot:
        """Return the first dot of `writer` that was not seen."""
        return writer, self.get(writer, 0) + 1

    def add(self, dot: Dot) -> None:
        """Record `dot`, and all earlier dots of its writer, as seen."""
        if dot[1] > self.get(dot[0], 0):
            self[dot[0]] = dot[1]

    def join(self, other: Mapping[int, int]) -> None:
        """Record all dots of `other` as seen."""
        self.update(list(compress(other.items(), self._behind(other))))

    def copy(self) -> VersionVector:
        """Return an independent copy."""
        return VersionVector(self)

    def encode(self) -> bytes:
        """Return an encoding that is the same for equal vectors."""
        return ENCODER.encode(dict(sorted(self.items())))

    @staticmethod
    def decode(data: bytes) -> VersionVector:
        """Reverse `encode`; raise `CorruptData` for other bytes."""
        return VersionVector(_read(data))
