"""A base class for the `Log` implementations of engines."""

from abc import ABC, abstractmethod

from ...errors import Conflict, Outcome, Unavailable
from ...ports.log import LogGuarantees, validate_topic


class BaseLog(ABC):
    """Base class for a `Log`: holds its guarantees, creates topics, and rejects calls once closed."""

    def __init__(self, guarantees: LogGuarantees) -> None:
        self.guarantees: LogGuarantees = guarantees
        self._closed = False

    def _check(self) -> None:
        if self._closed:
            raise Unavailable("the log is closed", outcome=Outcome.NOT_APPLIED)

    async def create(self, topic: str, partitions: int) -> None:
        validate_topic(topic, partitions, self.guarantees)
        self._check()
        if (found := await self._create(topic, partitions)) != partitions:
            raise Conflict(f"the topic {topic!r} has {found} partitions, not {partitions}")

    @abstractmethod
    async def _create(self, topic: str, partitions: int) -> int:
        """Create the topic unless it exists, and return how many partitions it has."""
