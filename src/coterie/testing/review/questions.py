"""Answers those design questions of `coterie check` that it can decide, such as "Do nested deadlines fit?".

Source code can show that something is wrong, but never that all is well. So no answer is "yes", and a
question without evidence is left out. docs/how-to/testing/checklist.md has all the questions.
"""

import ast
import math
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from coterie._core.concurrency.deadlines import deadline
from coterie._core.maps import StrongMap
from coterie._core.ports.guarantees import Durability, SharingScope

from .engine import EngineFacts
from .program import ReviewedProgram, Use

_IN_A_PARTITION = {
    "strong": "a node that is cut off from the engine refuses to read or write",
    "causal": "each side reads and writes, but a token that is ahead of its replica waits; then they merge",
    "eventual": "each side reads and writes its own replicas, which may be stale; then they merge",
    "large": "a node needs one replica, or a majority for counters and steps; without --rows, the Store",
}


class DesignAnswer(NamedTuple):
    """A question, a few words that answer it, and the facts behind them."""

    question: str
    answer: str
    evidence: list[str]
    unseen: str
    """What the review cannot see, and which could change the answer."""


def answers(program: ReviewedProgram, engine: EngineFacts) -> list[DesignAnswer]:
    """Return an answer to each design question that the program and its engine decide."""
    found = (
        _isolation(program),
        _single_point(program, engine),
        _deadlines(program),
        _fallbacks(program),
        _monitoring(program),
        _capacity(engine),
        _partitions(program),
    )
    return [each._replace(evidence=[*dict.fromkeys(each.evidence)]) for each in found if each is not None]


def _isolation(program: ReviewedProgram) -> DesignAnswer | None:
    coupled = []
    for part, use in program.uses("method", "message"):
        if _may_be_handled(use):
            continue
        callee = use.callee
        if use.awaited_run:
            coupled.append(f"{part} fails when {use.awaited_run} does ({use.place})")
        elif callee and not callee.has_fallback and callee.method.service != part.service:
            coupled.append(f"{part} fails when {callee.method.target} does ({use.place})")
    if not coupled:
        return None
    return DesignAnswer("Can parts fail alone?", "no", coupled, "databases, caches and APIs that parts share")


def _may_be_handled(use: Use) -> bool:
    """Return whether anything could keep the error of a call from ending the part that makes it."""
    for each in use.chain():
        is_async = isinstance(each.code.node, ast.AsyncFunctionDef)
        if is_async and not isinstance(each.around[0], ast.Await):  # Another task may await it.
            return True
        if any(isinstance(node, (ast.Try, ast.TryStar)) and node.handlers for node in each.around):
            return True
        if any(_within(each, suppress)):
            return True
    return False


def _within(use: Use, manager: object) -> Iterator[ast.expr]:
    """Yield the arguments of each `with manager(...)` around a call."""
    for item in (item for each in use.around if isinstance(each, ast.With) for item in each.items):
        call = item.context_expr
        if isinstance(call, ast.Call) and use.code.value_of(call.func) is manager:
            yield from call.args


def _single_point(program: ReviewedProgram, engine: EngineFacts) -> DesignAnswer | None:
    store = engine.store
    if store is None:
        return None
    if store.scope < SharingScope.NETWORK:
        answer = f"one {store.scope}"
        evidence = [f"{store.engine} keeps the state, so all nodes must share it"]
    elif store.durability < Durability.MACHINE_LOSS:
        answer = "the engine"
        evidence = [f"{store.engine} does not survive the loss of a machine", *store.notes]
    else:
        return None
    if program.config.events and any(support.has_topics(program.app) for support in program.supports):
        evidence.append("the engine for events was not queried")
    unseen = "how many nodes run, where they run, and all that the program uses besides the engine"
    return DesignAnswer("Where is the single point of failure?", answer, evidence, unseen)


def _deadlines(program: ReviewedProgram) -> DesignAnswer | None:
    cut = []
    for part, use, callee in program.calls():
        limits: list[object] = [part.timeout_s]
        # Shortening the default timeout is the purpose of `deadline`, so that is not reported.
        if not callee.has_default_timeout:
            limits += [up.code.value_of(each) for up in use.chain() for each in _within(up, deadline)]
        outer_s = min((each for each in limits if isinstance(each, (int, float))), default=math.inf)
        if callee.timeout_s and callee.timeout_s > outer_s:
            given = f"{callee.method.target} {callee.timeout_s:g} s"
            cut.append(f"{part} has {outer_s:g} s, and gives {given} ({use.place})")
    if not cut:
        return None
    cut.append("a call ends by the deadline of its caller, if that is earlier than its own")
    return DesignAnswer(
        "Do nested deadlines fit?", "no", cut, "how long calls take, and the timeouts of libraries"
    )


def _fallbacks(program: ReviewedProgram) -> DesignAnswer | None:
    calls = [
        (part, use, callee)
        for part, use, callee in program.calls()
        if not (callee.has_fallback or _may_be_handled(use))
    ]
    if not calls:
        return None
    return DesignAnswer(
        "Which dependencies lack a fallback?",
        ", ".join(sorted({callee.method.target for _, _, callee in calls})),
        [f"{part} calls {callee.method.target} ({use.place})" for part, use, callee in calls],
        "dependencies that are not services",
    )


def _monitoring(program: ReviewedProgram) -> DesignAnswer | None:
    if program.config.http != "off":
        return None
    return DesignAnswer(
        "Does `coterie run` serve metrics?",
        "no",
        ["the setting http is off"],
        "a web server that mounts app.asgi()",
    )


def _capacity(engine: EngineFacts) -> DesignAnswer | None:
    if engine.store is not None and engine.store.scope < SharingScope.NETWORK:
        answer = f"those of one {engine.store.scope}"
        evidence = [f"{engine.store.engine} is embedded"]
    elif engine.connections is not None:
        allowed, idle, busy = engine.connections
        answer = f"{allowed // busy} busy ones, or {allowed // idle} idle ones"
        evidence = [
            f"the server allows {allowed} connections; an idle node needs {idle}, and a busy one {busy}",
            "other clients share this limit, and a pooler in front of the server raises it",
        ]
    else:
        return None
    unseen = "your load, and the engine's hardware"
    return DesignAnswer("How many nodes can this engine carry?", answer, evidence, unseen)


def _partitions(program: ReviewedProgram) -> DesignAnswer | None:
    kinds = dict.fromkeys(program.app.declared(StrongMap), "strong")
    for support in program.supports:
        kinds |= support.maps(program.app)
    if not kinds:
        return None
    names = {kind: [name for name in kinds if kinds[name] == kind] for kind in _IN_A_PARTITION}
    return DesignAnswer(
        "What does each map do in a partition?",
        ", ".join(f"{len(each)} {kind}" for kind, each in names.items() if each),
        [f"{', '.join(each)} ({kind}): {_IN_A_PARTITION[kind]}" for kind, each in names.items() if each],
        "whether your users can live with that",
    )
