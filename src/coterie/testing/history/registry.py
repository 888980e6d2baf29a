"""The models by name, and `check`."""

import inspect
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from coterie.errors import InvalidArgument

from .checkers.append import check_append
from .checkers.bank import check_bank
from .checkers.causal import check_causal
from .checkers.convergence import check_convergence
from .checkers.logs import check_log
from .checkers.mutex import check_mutex
from .checkers.register import check_map, check_register
from .checkers.register_operations import DELETES, READS, SWAPS, WRITES
from .checkers.sets import check_set
from .checkers.topics import check_topic
from .checkers.workflows import check_workflow
from .evidence import Evidence
from .operations import History, HistoryRecord
from .verdict import Verdict, inconclusive


@dataclass(frozen=True, slots=True)
class Model:
    """A named checker; `options` are its keyword arguments with their defaults."""

    name: str
    summary: str
    decide: Callable[..., Verdict]
    evidence: Evidence

    @property
    def options(self) -> dict[str, Any]:
        parameters = inspect.signature(self.decide).parameters.values()
        return {p.name: p.default for p in parameters if p.kind is p.KEYWORD_ONLY}


_READ = frozenset({"read"})
_REGISTER = Evidence(READS | SWAPS, WRITES | DELETES | SWAPS)

_ALL = (
    Model("register", "each key is a linearizable register: read, write, cas", check_register, _REGISTER),
    Model(
        "map",
        "each key is a linearizable register that may be absent: get, put, delete, cas",
        check_map,
        _REGISTER,
    ),
    Model(
        "set",
        "what was added is in every later read, and reads grow: add, read",
        check_set,
        Evidence(_READ, frozenset({"add"})),
    ),
    Model(
        "log",
        "one offset for each record, in order, and readers skip none: append, read",
        check_log,
        Evidence(frozenset({"read", "poll"}), frozenset({"append", "send", "publish"}), needs_content=True),
    ),
    Model(
        "mutex",
        "one holder at a time, rising tokens, no stale write: acquire, release, write",
        check_mutex,
        Evidence(frozenset({"acquire"}), frozenset({"acquire"})),
    ),
    Model(
        "append",
        "transactions that append to lists and read them keep to an isolation level",
        check_append,
        Evidence(frozenset({"r", "read"}), frozenset({"append"}), needs_content=True, steps=True),
    ),
    Model(
        "bank",
        "the total is conserved in each read: transfer, read",
        check_bank,
        Evidence(_READ, frozenset({"transfer"})),
    ),
    Model(
        "causal",
        "no effect is seen without its cause, each process is a session: read, write",
        check_causal,
        Evidence(READS, WRITES, needs_content=True),
    ),
    Model(
        "convergence",
        "the last reads of all replicas agree: read, anything else",
        check_convergence,
        Evidence(READS, None),
    ),
    Model(
        "workflow",
        "each run completes or is undone, and does nothing twice: run, read",
        check_workflow,
        Evidence(_READ, frozenset({"run"})),
    ),
    Model(
        "topic",
        "a group handles each acknowledged event once and in order: publish, read, drain",
        check_topic,
        Evidence(frozenset({"read", "drain"}), frozenset({"publish"})),
    ),
)

MODELS: Mapping[str, Model] = frozendict({model.name: model for model in _ALL})
"""All the models by name."""


def check(history: History | Iterable[HistoryRecord], model: str, **options: object) -> Verdict:
    """Check a history against the consistency model called `model`, and return the verdict.

    A history in which nothing was read, or nothing was changed, is inconclusive.
    `options` are those of the model: see `MODELS[model].options`. Raises `InvalidArgument` for an
    unknown model or option, and for records that are no history or do not fit the model.
    """
    if model not in MODELS:
        raise InvalidArgument(f"unknown model {model!r}", hint=f"choose from: {', '.join(MODELS)}")
    chosen = MODELS[model]
    for name in options:
        if name not in chosen.options:
            known = ", ".join(chosen.options) or "none"
            raise InvalidArgument(
                f"the model {model} has no option {name!r}", hint=f"its options are: {known}"
            )
    recorded = history if isinstance(history, History) else History(history)
    intervals = recorded.intervals
    chosen.evidence.check_answers(intervals)
    verdict = chosen.decide(intervals, **options)
    if not intervals:
        verdict = inconclusive("the history has no operations")
    elif verdict.ok:
        missing = chosen.evidence.missing(intervals)
        if missing:
            verdict = inconclusive(missing)
    return verdict.of(model=model, checked=len(intervals))
