"""What a test run has tried and found. Its processes share that through an append-only file."""

from __future__ import annotations

import os
from collections import Counter

import msgspec

from .outcomes import Finding, Step

__all__ = ["Attempt", "Results"]


class Attempt(msgspec.Struct):
    """The result of trying one request or task."""

    subject: str
    """The view with its HTTP method, or the task."""
    test: str
    crossings: list[Step] = []
    findings: list[Finding] = []
    obstacle: str = ""
    """Why it could not be tried, or not completely."""
    has_hung: bool = False
    writes_nothing: bool = False
    seconds: float = 0

    def subject_at(self, crossing: Step) -> str:
        """Return what is to blame at a crossing. A race in a middleware must not count for every view."""
        if crossing.location.middleware:
            return f"middleware {crossing.location.middleware}"
        return self.subject


_decoder = msgspec.json.Decoder(Attempt)


class Results:
    """The attempts of all processes, as of the last `refresh`."""

    def __init__(self, path: str) -> None:
        self.attempts: list[Attempt] = []
        self.tried: set[tuple[str, Step]] = set()
        """The crossings, each with its subject."""
        self.misses: Counter[str] = Counter()
        """By subject, how many calls have reached no crossing that was still to be tried."""
        self.hung: set[str] = set()
        self._descriptor = os.open(path, os.O_RDWR | os.O_APPEND)
        self._offset = 0

    def add(self, attempt: Attempt) -> None:
        """Record an attempt."""
        os.write(self._descriptor, msgspec.json.encode(attempt) + b"\n")

    def refresh(self) -> None:
        """Read the new attempts."""
        data = os.pread(self._descriptor, os.fstat(self._descriptor).st_size - self._offset, self._offset)
        whole_lines = data[: data.rfind(b"\n") + 1]
        self._offset += len(whole_lines)
        for attempt in _decoder.decode_lines(whole_lines):
            self.attempts.append(attempt)
            self.tried.update((attempt.subject_at(crossing), crossing) for crossing in attempt.crossings)
            if not attempt.crossings:
                self.misses[attempt.subject] += 1
            if attempt.has_hung:
                self.hung.add(attempt.subject)

    def close(self) -> None:
        """Close the file."""
        os.close(self._descriptor)
