"""Finds the transactions that scan, so that a node can refuse an engine without range checks."""

from __future__ import annotations

import dis
from itertools import pairwise
from typing import Any

import msgspec

__all__ = ["Scanning", "scans"]


class Scanning(msgspec.Struct, frozen=True):
    """A transaction that scans, which not every engine can keep apart from others."""

    name: str


def scans(function: Any) -> bool:
    """Return whether a transactional function itself calls `txn.scan`, whatever it calls its transaction."""
    code = getattr(function, "__code__", None)
    if code is None or "scan" not in code.co_names:
        return False
    names = [step.argval for step in dis.get_instructions(code)]
    return (code.co_varnames[0], "scan") in pairwise(names)
