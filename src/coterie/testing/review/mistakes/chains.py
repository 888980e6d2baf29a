"""Finds long chains of services in which each waits for the next (a distributed monolith)."""

from collections.abc import Iterator

from ..findings import DesignFinding
from ..program import Part, ReviewedProgram

_MAX_SERVICES = 3


def long_chains(program: ReviewedProgram) -> Iterator[DesignFinding]:
    """Yield the call that leads to a fourth service, if no call on the way there has a fallback."""

    def follow(part: Part, services: tuple[str, ...]) -> Iterator[DesignFinding]:
        for use in part.uses:
            callee = use.callee
            if not callee or callee.has_fallback or callee.runs == "actor":
                continue
            if callee.method.service in services:  # A cycle has its own rule, and a self-call is harmless.
                continue
            chain = (*services, callee.method.service)
            if len(chain) > _MAX_SERVICES:
                problem = f"a call waits for {' -> '.join(chain)}, so it fails if any of them is down or slow"
                remedy = "merge services, publish an event in place of a call, or declare a fallback"
                yield DesignFinding("call-chain", use.place, problem, remedy)
                continue
            called = program.methods.get(callee.method.target)
            if called:
                yield from follow(called, chain)

    for part in program.methods.values():
        if part.kind == "method":
            yield from follow(part, (part.service,))
