"""The results of the race search, which a test run's processes share through an append-only file."""

import os
from collections import Counter

import msgspec

from .outcomes import Finding, Repetition, Step


class Attempt(msgspec.Struct):
    """The result of checking one request or task for races."""

    subject: str
    """The view with its HTTP method, or the task."""
    test: str
    path: str = ""
    """The path of the request, or an empty string for a task."""
    crossings: list[tuple[Step, Repetition]] = []
    findings: list[Finding] = []
    obstacle: str = ""
    """Why the request or task could not be checked completely, or an empty string."""
    has_hung: bool = False
    writes_nothing: bool = False
    seconds: float = 0

    def subject_at(self, crossing: Step) -> str:
        """Return the middleware, view or task to blame for a race at the step `crossing`.

        A race in a middleware must not count for every view.
        """
        if crossing.location.middleware:
            return f"middleware {crossing.location.middleware}"
        return self.subject


_decoder = msgspec.json.Decoder(Attempt)


class Results:
    """The results of the race checks in all test processes, as of the last `refresh`."""

    def __init__(self, path: str) -> None:
        self.attempts: list[Attempt] = []
        self.tried: set[tuple[str, Step, Repetition]] = set()
        """Each tested crossing, with its view, task or middleware, and what a repetition did there."""
        self.misses: Counter[str] = Counter()
        """For each view or task, how many of its calls have tested no new interruption point."""
        self.hung: set[str] = set()
        self._descriptor = os.open(path, os.O_RDWR | os.O_APPEND)
        self._offset = 0

    def add(self, attempt: Attempt) -> None:
        """Record an attempt."""
        os.write(self._descriptor, msgspec.json.encode(attempt) + b"\n")

    def refresh(self) -> None:
        """Load the results that any process has appended to the file since the last refresh."""
        data = os.pread(self._descriptor, os.fstat(self._descriptor).st_size - self._offset, self._offset)
        whole_lines = data[: data.rfind(b"\n") + 1]
        self._offset += len(whole_lines)
        for attempt in _decoder.decode_lines(whole_lines):
            self.attempts.append(attempt)
            for crossing, repetition in attempt.crossings:
                self.tried.add((attempt.subject_at(crossing), crossing, repetition))
            if not attempt.crossings:
                self.misses[attempt.subject] += 1
            if attempt.has_hung:
                self.hung.add(attempt.subject)

    def close(self) -> None:
        """Close the file."""
        os.close(self._descriptor)
