"""The trace of a simulation: a rolling 64-bit hash of all events, and optionally the events themselves.

Two runs of one seed must have the same hash. It mixes integers and floats with the hash of tuples
(xxHash with a fixed seed), which does not depend on PYTHONHASHSEED, and costs a
tenth of a microsecond an event; text goes in by its CRC.
"""

from collections import deque
from dataclasses import dataclass
from typing import Any
from zlib import crc32


@dataclass(frozen=True, slots=True)
class TraceEvent:
    """One event of a simulation, recorded for diagrams and for finding where two runs diverge."""

    time_s: float
    host: str
    kind: str
    """`packet`, `lost`, `reset`, `start`, `kill`, `pause`, `resume`, `fault`, `heal`, ..."""
    detail: dict[str, Any]


class Trace:
    """Hashes the events that the loop, the network and the world report.

    `events` are kept only when `keep` is above 0, and then the newest `keep` of them.
    """

    __slots__ = ("events", "hash", "recording")

    def __init__(self, keep: int = 0) -> None:
        self.hash: int = 0
        self.recording: bool = keep > 0
        self.events: deque[TraceEvent] = deque(maxlen=keep or None)

    def mark(self, time_s: float, host: str, kind: str, **detail: object) -> None:
        """Add an event to the hash, without its details, and store the event if recording is on."""
        self.hash = hash((self.hash, time_s, crc32(host.encode()), crc32(kind.encode())))
        if self.recording:
            self.events.append(TraceEvent(time_s, host, kind, detail))

    def note(self, time_s: float, host: str, kind: str, **detail: object) -> None:
        """Keep an event without mixing it into the hash. On a hot path, check `recording` first."""
        if self.recording:
            self.events.append(TraceEvent(time_s, host, kind, detail))

    def mix(self, number: float) -> None:
        """Add a number to the rolling hash."""
        self.hash = hash((self.hash, number))

    def mix_bytes(self, data: bytes) -> None:
        """Add the checksum of `data` to the rolling hash."""
        self.hash = hash((self.hash, crc32(data)))
