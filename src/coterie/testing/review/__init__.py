"""`coterie check`: reviews the design of a program before it runs.

`source` resolves names against the live objects, and `program` builds one model with that. `questions` and
each file in `mistakes` only look at the model.
"""

from __future__ import annotations

from typing import NamedTuple

from coterie._core.kernel import NodeConfig
from coterie._core.node import App

from .engine import look_at_engine
from .findings import DesignFinding
from .mistakes import RULES
from .program import ReviewedProgram
from .questions import DesignAnswer, answers

__all__ = ["DesignAnswer", "DesignFinding", "Review", "review"]


class Review(NamedTuple):
    """What a review says about a program."""

    answers: list[DesignAnswer]
    findings: list[DesignFinding]
    silenced: list[DesignFinding]
    unread: list[str]
    """The parts whose source was not found, so that their mistakes were not looked for."""


async def review(app: App, config: NodeConfig) -> Review:
    """Review an app with its settings. An engine on a server is asked what it guarantees, if it answers."""
    engine = await look_at_engine(config.store or config.engine_url(app.name))
    program = ReviewedProgram(app, config, engine.store)
    distinct: dict[object, DesignFinding] = {}  # Many parts may share a helper.
    rules = (*RULES, *(support.findings for support in program.supports))
    for finding in (each for rule in rules for each in rule(program)):
        distinct.setdefault((finding.place, finding.rule), finding)
    found = sorted(distinct.values(), key=lambda each: each.place)
    return Review(
        answers(program, engine),
        [each for each in found if not each.reason()],
        [each for each in found if each.reason()],
        [str(each) for each in program.unread],
    )
