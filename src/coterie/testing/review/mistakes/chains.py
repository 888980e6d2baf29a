"""A distributed monolith without a circle: a long chain of services, each of which waits for the next."""

from __future__ import annotations

from collections.abc import Iterator

from ..findings import DesignFinding
from ..program import Part, ReviewedProgram

__all__ = ["long_chains"]

_MAX_SERVICES = 3


def long_chains(program: ReviewedProgram) -> Iterator[DesignFinding]:
    """Yield the call that leads to a fourth service, if no call on the way there has a fallback."""

    def follow(part: Part, services: tuple[str, ...]) -> Iterator[DesignFinding]:
        for use in part.uses:
            if not (callee := use.callee) or callee.has_fallback or callee.runs == "actor":
                continue
            if callee.method.service in services:  # That is a `circle`, or a call of its own service.
                continue
            chain = (*services, callee.method.service)
            if len(chain) > _MAX_SERVICES:
                problem = f"a call waits for {' -> '.join(chain)}, so it fails if any of them is down or slow"
                remedy = "merge services, publish an event in place of a call, or declare a fallback"
                yield DesignFinding("call-chain", use.place, problem, remedy)
            elif called := program.methods.get(callee.method.target):
                yield from follow(called, chain)

    for part in program.methods.values():
        if part.kind == "method":
            yield from follow(part, (part.service,))
