"""Scopes say which process a callback belongs to: each process of a host has one, and so has the world."""

from __future__ import annotations

import ctypes
from collections import deque
from collections.abc import Callable
from contextvars import ContextVar
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ..host.environment import Environment
    from ..network.stack import Stack
    from .handles import Handle

__all__ = ["SCOPE", "Scope", "drop", "hold", "leak"]

SCOPE: ContextVar[Scope] = ContextVar("coterie_scope")
"""The scope that a context belongs to. Tasks carry it with them."""


class Scope:
    """One process of a host, as the loop sees it.

    While `gate` is set, the loop passes callbacks to it instead of running them.
    """

    __slots__ = ("backlog", "environment", "gate", "name", "stack")

    def __init__(self, name: str, environment: Environment | None = None) -> None:
        self.name: str = name
        self.environment: Environment | None = environment
        """What its code sees of a machine; for a process of a host, the `Process`."""
        self.stack: Stack | None = None
        """The network stack that its code uses."""
        self.gate: Callable[[Scope, Handle], None] | None = None
        self.backlog: deque[Handle] = deque()

    def __repr__(self) -> str:
        return f"Scope({self.name!r})"


def drop(scope: Scope, handle: Handle) -> None:
    """The gate of a killed process: its callbacks never run."""


def hold(scope: Scope, handle: Handle) -> None:
    """The gate of a paused process: its callbacks wait, in order, until it continues."""
    scope.backlog.append(handle)


def leak(thing: object) -> None:
    """Never free `thing`: a coroutine that is freed runs its `finally` blocks, and a killed one must not."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(thing))
