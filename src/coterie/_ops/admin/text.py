"""Formats times, counts and lists for display."""

from collections.abc import Iterable
from datetime import UTC, datetime, tzinfo


def moment(seconds: float) -> str:
    """Format a time, given in seconds since 1970, as a UTC date and time."""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M:%S")


def moment_in(zone: tzinfo, seconds: float) -> str:
    """Like `moment`, but in a time zone, which the result names."""
    return datetime.fromtimestamp(seconds, zone).strftime("%Y-%m-%d %H:%M:%S %Z")


def span(seconds: float) -> str:
    """Format a duration, such as `250 ms` or `3 min`."""
    seconds = max(0.0, seconds)
    if seconds < 1:
        return f"{seconds * 1000:.0f} ms"
    if seconds < 120:
        return f"{seconds:.1f} s"
    if seconds < 7200:
        return f"{seconds / 60:.0f} min"
    return f"{seconds / 3600:.0f} h" if seconds < 48 * 3600 else f"{seconds / 86400:.0f} d"


def listed(names: Iterable[str]) -> str:
    """Return `a, b and c`, or `a, b, c and 4 more`. There must be at least one name."""
    *first, last = sorted(names)
    if len(first) > 3:
        last = f"{len(first) - 2} more"
        first = first[:3]
    return f"{', '.join(first)} and {last}" if first else last


def counted(count: int, noun: str) -> str:
    """Return `1 event` or `2 events`."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"
