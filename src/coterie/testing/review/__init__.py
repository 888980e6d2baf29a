"""The design review behind `coterie check`, which analyses an application before it runs.

The review reads the source of the application's functions, but resolves names against the imported objects,
so it knows which map, service or topic an expression refers to. `source` does that resolution, and `program`
uses it to build one model of the application. `questions` and the rules in `mistakes` read only that model.

Start with `program`. `compatibility` is separate: it compares two versions of an app for `coterie check
--against`.
"""

from typing import NamedTuple

from coterie._core.kernel.settings.config import NodeConfig
from coterie._core.node import App

from .engine import inspect_engine
from .findings import DesignFinding
from .mistakes import RULES
from .program import ReviewedProgram
from .questions import DesignAnswer, answers

__all__ = ["DesignAnswer", "DesignFinding", "Review", "review"]


class Review(NamedTuple):
    """The result of a design review."""

    answers: list[DesignAnswer]
    findings: list[DesignFinding]
    silenced: list[DesignFinding]
    unread: list[str]
    """The parts of the application whose source was not found, and which were therefore not checked."""
    engine_problem: str
    """Why the engine's guarantees are unknown, or an empty string."""


async def review(app: App, config: NodeConfig) -> Review:
    """Review an app with its settings. If the engine is a reachable server, ask it for its guarantees."""
    engine = await inspect_engine(config.store or config.engine_url(app.name))
    program = ReviewedProgram(app, config, engine.store)
    # Deduplicate, because many parts may share one helper function.
    distinct: dict[object, DesignFinding] = {}
    rules = (*RULES, *(support.findings for support in program.supports))
    for rule in rules:
        for finding in rule(program):
            distinct.setdefault((finding.place, finding.rule), finding)
    found = sorted(distinct.values(), key=lambda each: each.place)
    return Review(
        answers(program, engine),
        [each for each in found if not each.reason()],
        [each for each in found if each.reason()],
        [str(each) for each in program.unread],
        engine.trouble,
    )
