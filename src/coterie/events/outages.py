"""Errors that say nothing about an event, and how long to wait after one."""

from __future__ import annotations

from ..errors import DeadlineExceeded, Overloaded, Unavailable
from ..ports.background import backoff_s

__all__ = ["OUTAGES", "outage_pause_s"]

OUTAGES = (DeadlineExceeded, Overloaded, Unavailable)
"""They do not count as attempts."""


def outage_pause_s(outages: int) -> float:
    """Return the pause after so many outages in a row."""
    return backoff_s(outages, first_s=0.05, longest_s=5.0)
