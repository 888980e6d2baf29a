"""The findings of the design review, and the `# coterie: ignore[rule]` comment that silences one."""

import linecache
import os
import re
from typing import NamedTuple

_COMMENT = re.compile(r"#\s*coterie:\s*ignore\[([^\]]*)\]([^#]*)")


class Place(NamedTuple):
    """A source location: a file and a range of lines."""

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
    """Other source lines involved in the mistake. An ignore comment on any of them silences the finding."""

    def reason(self) -> str | None:
        """Return the reason in this finding's ignore comment: "" if it gives none, None without a comment."""
        reasons: list[str] = []
        for file, first, last in (self.place, *self.related):
            for line in range(first, last + 1):
                for rules, reason in _COMMENT.findall(linecache.getline(file, line)):
                    if self.rule in rules.replace(",", " ").split():
                        has_words = re.search(r"\w", reason) is not None
                        reasons.append(reason.strip(" \n:-") if has_words else "")
        return max(reasons, default=None)
