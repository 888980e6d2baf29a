"""Finds locks and leader elections on an engine that is configured as a cache, and so may lose them."""

import ast
from collections.abc import Iterator

from coterie._core.locks.locks import Lockable, ReadWriteLock
from coterie._core.node import App
from coterie._core.ports.guarantees import Durability, SharingScope

from ..findings import DesignFinding
from ..program import Place, ReviewedProgram, place_of
from ..source import function_of

_MAKERS = (App.lock, App.read_write_lock, App.semaphore, App.election)


def caches_that_coordinate(program: ReviewedProgram) -> Iterator[DesignFinding]:
    """Yield a finding if the program uses locks or leaders on a network engine without durability."""
    store = program.store
    if store is None or store.scope is not SharingScope.NETWORK or store.durability is not Durability.NONE:
        return
    places = sorted(_coordination(program))
    if places:
        yield DesignFinding(
            "cache-as-coordinator",
            places[0],
            f"{store.engine} is set up as a cache, and may forget locks and leaders; "
            "after its restart, two nodes can hold the same lock",
            "let it sync each write, or keep the state on another engine: see docs/reference/engines.md",
            tuple(places),
        )


def _coordination(program: ReviewedProgram) -> Iterator[Place]:
    for part in program.parts:
        for code in part.codes:
            if part.kind == "leader" and code is part.codes[0]:
                yield place_of(code, code.node)
            for node in (each for each in code.nodes if isinstance(each, (ast.Name, ast.Attribute))):
                value = function_of(code.value_of(node))
                if isinstance(value, (Lockable, ReadWriteLock)) or any(value is m for m in _MAKERS):
                    yield place_of(code, node)
