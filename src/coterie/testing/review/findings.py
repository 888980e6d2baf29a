"""`DesignFinding`: a mistake, its place and its remedy; and the comment that silences one."""

from __future__ import annotations

import linecache
import os
import re
from typing import NamedTuple

__all__ = ["DesignFinding", "Place"]

_COMMENT = re.compile(r"#\s*coterie:\s*ignore\[([^\]]*)\]([^#]*)")


class Place(NamedTuple):
    """Where something stands in the source."""

    file: str
    line: int
    last_line: int

    def __str__(self) -> str:
        relative = os.path.relpath(self.file)
        return f"{self.file if relative.startswith('..') else relative}:{self.line}"


class DesignFinding(NamedTuple):
    """A mistake in the design of a program."""

    rule: str
    place: Place
    problem: str
    remedy: str
    related: tuple[Place, ...] = ()
    """Other lines that take part in it. A comment on any of them silences it as well."""

    def reason(self) -> str | None:
        """Return why a comment silences it: an empty text if the comment does not say, None without one."""
        reasons = [
            comment[2].strip(" \n:-") if re.search(r"\w", comment[2]) else ""
            for file, first, last in (self.place, *self.related)
            for line in range(first, last + 1)
            for comment in _COMMENT.finditer(linecache.getline(file, line))
            if self.rule in comment[1].replace(",", " ").split()
        ]
        return max(reasons, default=None)
