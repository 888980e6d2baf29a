"""Answers the nine design questions of `coterie check`, such as "Do nested deadlines fit?".

Source code can show that something is wrong, but never that all is well. So no answer is "yes". Each has
the facts that were found, and says what the review cannot see.
"""

from __future__ import annotations

import ast
import math
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple

from coterie._core.concurrency.deadlines import deadline
from coterie._core.effects import remember
from coterie._core.maps import StrongMap
from coterie._core.ports.guarantees import Durability, SharingScope
from coterie._core.sql.tables import BaseTables
from coterie._core.telemetry.tracing import is_tracing

from ..declarations import SimulationDeclarations
from .engine import EngineFacts
from .mistakes.clocks import is_unique
from .program import Part, ReviewedProgram, Use, catches_outages
from .source import SelfPlaceholder, is_installed, library_of

__all__ = ["DesignAnswer", "answers"]

_UNKNOWN = "cannot tell"
_NETWORK = {"ftplib", "http", "smtplib", "socket", "sqlite3", "_sqlite3", "subprocess", "urllib"}
"""The standard modules that act on external systems. Any third-party library is assumed to do so."""
_WRITES = {"add", "publish", "publish_many", "start", "update"}
"""The methods of Coterie's maps, topics and tasks that are not idempotent."""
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


_AnswerAndEvidence = tuple[str, Iterable[str]]


def answers(program: ReviewedProgram, engine: EngineFacts) -> list[DesignAnswer]:
    """Return the answer to each of the review's nine design questions."""
    missing = [f"the source of {each} was not found" for each in program.unread]
    said = {
        "Can parts fail alone?": (_isolation(program), "databases, caches and APIs that parts share"),
        "Where is the single point of failure?": (
            _single_point(program, engine),
            "how many nodes run, where they run, and all that the program uses besides the engine",
        ),
        "Is whatever is retried safe to repeat?": (_repeats(program), "what libraries and other systems do"),
        "Do nested deadlines fit?": (
            _deadlines(program),
            "how long calls take, and the timeouts of libraries",
        ),
        "Which dependencies lack a fallback?": (_fallbacks(program), "dependencies that are not services"),
        "Are monitoring and tracing on?": (
            _monitoring(program),
            "whether anybody collects them, or is alerted",
        ),
        "How many nodes can this engine carry?": (_capacity(engine), "your load, and the engine's hardware"),
        "What does each map do in a partition?": (
            _partitions(program),
            "whether your users can live with that",
        ),
        "Has it been simulated?": (
            _simulated(program),
            "whether `coterie sim` has run, and what it has found",
        ),
    }
    return [
        DesignAnswer(question, answer, [*dict.fromkeys(facts)], "; ".join((unseen, *missing)))
        for question, ((answer, facts), unseen) in said.items()
    ]


def _isolation(program: ReviewedProgram) -> _AnswerAndEvidence:
    coupled = []
    for part, use in program.uses("method", "message"):
        if any(map(_is_caught, use.chain())):
            continue
        callee = use.callee
        if use.awaited_run:
            coupled.append(f"{part} fails when {use.awaited_run} does ({use.place})")
        elif callee and not callee.has_fallback and callee.method.service != part.service:
            coupled.append(f"{part} fails when {callee.method.target} does ({use.place})")
    shared = "all parts share each node's process; other nodes take over the work of one that crashes"
    alone = "no method waits for another service or a workflow without a fallback or a `try`"
    if coupled:
        return ("no", [*coupled, shared])
    return (_UNKNOWN, [alone, shared])


def _is_caught(use: Use) -> bool:
    caught = [each.type for around in use.around if isinstance(around, ast.Try) for each in around.handlers]
    return any(catches_outages(use.code, each) for each in (*caught, *_within(use, suppress)))


def _within(use: Use, manager: object) -> Iterator[ast.expr]:
    """Yield the arguments of each `with manager(...)` around a call."""
    for item in (item for each in use.around if isinstance(each, ast.With) for item in each.items):
        call = item.context_expr
        if isinstance(call, ast.Call) and use.code.value_of(call.func) is manager:
            yield from call.args


def _single_point(program: ReviewedProgram, engine: EngineFacts) -> _AnswerAndEvidence:
    store = engine.store
    if store is None:
        return _UNKNOWN, [engine.trouble]
    has_topics = any(support.has_topics(program.app) for support in program.supports)
    log = ["the engine for events was not queried"] if program.config.events and has_topics else []
    if store.scope < SharingScope.NETWORK:
        return f"one {store.scope}", [f"{store.engine} keeps the state, so all nodes must share it", *log]
    if store.durability < Durability.MACHINE_LOSS:
        return "the engine", [f"{store.engine} does not survive the loss of a machine", *store.notes, *log]
    replicated = f"the writes of {store.engine} survive the loss of a machine"
    return _UNKNOWN, [replicated, *store.notes, *log]


def _repeats(program: ReviewedProgram) -> _AnswerAndEvidence:
    retried = [part for part in program.parts if part.is_retried]
    doubts = [doubt for part in retried for doubt in _repeated_effects(program, part)]
    facts = ["what tasks, steps, handlers, schedules and idempotent methods do through handles happens once"]
    if program.app.declared(BaseTables):
        facts.append("so does the SQL of a db.transaction; what else such a function does was not read")
    if doubts:
        return _UNKNOWN, [*doubts, *facts]
    if not retried:
        return _UNKNOWN, ["nothing is retried"]
    return _UNKNOWN, [*facts, "no call of another system was found"]


def _repeated_effects(program: ReviewedProgram, part: Part) -> Iterator[str]:
    """Describe the first side effect that a retry of `part` could repeat, also in the methods it calls."""
    reached = [part]
    for each in reached:
        called = (program.methods.get(use.callee.method.target) for use in each.uses if use.callee)
        reached += [method for method in dict.fromkeys(called) if method and method not in reached]
    uses = [use for each in reached for use in each.uses]
    for use in uses:
        what = f"{ast.unparse(use.function)} ({use.place})"
        if part.is_repeatable and use.method in _WRITES and library_of(use.target) == "coterie":
            yield f"{part} is declared safe to run again from the top, and that repeats {what}"
            return
        if _may_have_external_effect(use):
            yield (
                f"{part} may repeat {what}; if that changes another system, it needs a stable idempotency key"
            )
            for new in (each for each in uses if is_unique(each.target)):
                if not any(up.target is remember for up in new.chain()):
                    yield f"{part} generates a new {ast.unparse(new.call)} in each attempt ({new.place})"
            return


def _may_have_external_effect(use: Use) -> bool:
    if use.callee:
        return use.callee.runs == "elsewhere" and not use.callee.method.idempotent
    if use.target is None:  # A method of a local value, such as `name.title()`, is assumed to be harmless.
        root, *path = ast.unparse(use.function).split(".")
        is_of_self = isinstance(use.code.value_of(ast.Name(root)), SelfPlaceholder) and path[:1] != ["state"]
        is_shared = root.isidentifier() and (is_of_self or not use.code.is_local(root))
        return is_shared or isinstance(use.around[0], ast.Await)
    library = library_of(use.target)
    if library in {*sys.stdlib_module_names, "coterie", library_of(use.code)}:
        return library in _NETWORK
    return is_installed(library)


def _deadlines(program: ReviewedProgram) -> _AnswerAndEvidence:
    cut = []
    open_ended = []
    for part, use in program.uses():
        inner_s = use.callee.timeout_s if use.callee else None
        limits: list[object] = [part.timeout_s]
        # Shortening the default timeout is the purpose of `deadline`, so that is not reported.
        if not (use.callee and use.callee.has_default_timeout):
            limits += [up.code.value_of(each) for up in use.chain() for each in _within(up, deadline)]
        outer_s = min((each for each in limits if isinstance(each, int | float)), default=math.inf)
        has = f"{part} has {outer_s:g} s"
        if use.callee and inner_s and inner_s > outer_s:
            cut.append(f"{has}, and gives {use.callee.method.target} {inner_s:g} s ({use.place})")
        if part.method and use.awaited_run and outer_s < math.inf:
            open_ended.append(f"{has}, and waits for {use.awaited_run}, which may take longer ({use.place})")
    inherited = "a call ends by the deadline of its caller, if that is earlier than its own"
    answer = "no" if cut else _UNKNOWN
    return answer, [*cut, *open_ended, inherited]


def _fallbacks(program: ReviewedProgram) -> _AnswerAndEvidence:
    calls = [(part, use, callee) for part, use, callee in program.calls() if not callee.has_fallback]
    if not calls:
        return _UNKNOWN, ["no part calls a service or an actor without one"]
    targets = sorted({callee.method.target for _, _, callee in calls})
    evidence = [f"{part} calls {callee.method.target} ({use.place})" for part, use, callee in calls]
    return ", ".join(targets), evidence


def _monitoring(program: ReviewedProgram) -> _AnswerAndEvidence:
    answer = _UNKNOWN
    traces = "the program sets a TracerProvider"
    metrics = "metrics are at /metrics of each node"
    if not is_tracing():
        answer = "no"
        traces = "importing the program sets no TracerProvider"
    if program.config.http == "off":
        answer = "no"
        metrics = "http is off, so the metrics stay inside the nodes"
    return answer, [traces, metrics]


def _capacity(engine: EngineFacts) -> _AnswerAndEvidence:
    if engine.store is None:
        return _UNKNOWN, [engine.trouble]
    if engine.store.scope < SharingScope.NETWORK:
        return f"those of one {engine.store.scope}", [f"{engine.store.engine} is embedded"]
    if engine.connections is None:
        return _UNKNOWN, [f"{engine.store.engine} reports no limit; measure it under your load"]
    allowed, idle, busy = engine.connections
    return f"{allowed // busy} busy ones, or {allowed // idle} idle ones", [
        f"the server allows {allowed} connections; an idle node needs {idle}, and a busy one {busy}",
        "other clients share this limit, and a pooler in front of the server raises it",
    ]


def _partitions(program: ReviewedProgram) -> _AnswerAndEvidence:
    kinds = dict.fromkeys(program.app.declared(StrongMap), "strong")
    for support in program.supports:
        kinds |= support.maps(program.app)
    names = {kind: [name for name in kinds if kinds[name] == kind] for kind in _IN_A_PARTITION}
    counts = ", ".join(f"{len(each)} {kind}" for kind, each in names.items() if each)
    told = [f"{', '.join(each)} ({kind}): {_IN_A_PARTITION[kind]}" for kind, each in names.items() if each]
    return counts or "there is none", told or ["the app declares no map"]


def _simulated(program: ReviewedProgram) -> _AnswerAndEvidence:
    app = program.app
    if app._presence.target.startswith("coterie.django"):
        return _UNKNOWN, ["only `manage.py coterie sim` loads the simulation.py of a Django project"]
    own = app.state(SimulationDeclarations)
    if not own.workloads:
        return "no", ["it declares no @sim.workload, so `coterie sim` has no users to try it with"]
    declared = f"workloads: {len(own.workloads)}, promises: {len(own.invariants) + len(own.goals)}"
    return _UNKNOWN, [
        f"it is ready ({declared}), but `coterie sim {app._presence.target}` keeps no record of its runs"
    ]
