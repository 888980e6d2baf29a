"""Versions of data that has moved to another database: programs see that database's versions plus a base."""

from __future__ import annotations

from msgspec.structs import replace

from ..errors import Conflict
from ..ports.store import ABSENT, Check, Commit

__all__ = ["move_key", "rebased"]


def move_key(app: str) -> str:
    """Return the key of the record of an app's last import, which is written after all that it imports."""
    return f"{app}/moved"


def rebased(commit: Commit, base: int, why_stale: str) -> Commit:
    """Return `commit` with the database's own versions. Raises `Conflict` for one that is below `base`."""
    if not base or not (commit.checks or commit.ranges):
        return commit
    for check in commit.checks:
        if ABSENT != check.version <= base:
            raise Conflict(f"{check.key!r} has another version: {check.version} {why_stale}")
    checks = (Check(each.key, max(each.version - base, ABSENT)) for each in commit.checks)
    ranges = (replace(each, revision=max(each.revision - base, 0)) for each in commit.ranges)
    return replace(commit, checks=tuple(checks), ranges=tuple(ranges))
