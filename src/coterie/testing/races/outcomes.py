"""What a trial has observed, and how two outcomes are compared. No I/O."""

from __future__ import annotations

import enum
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, TypeAlias

from .locations import Location

__all__ = [
    "Answer",
    "Difference",
    "Fact",
    "Finding",
    "Harm",
    "NotTried",
    "Outcome",
    "Step",
    "TimedOut",
    "Value",
    "WritesNothing",
    "differences",
    "nearest",
]

Value: TypeAlias = int | float | str


class NotTried(Exception):
    """A trial could not finish. The message gives the reason, and begins with "it"."""


class TimedOut(NotTried):
    """A trial has hung, so further trials of the same code would probably hang too."""


class WritesNothing(NotTried):
    """A call has no step before which it could be overtaken."""


class Step(NamedTuple):
    """A statement or a message of one call."""

    caller: int
    """0 for the first call, and 1 for the second."""
    verb: str
    """Such as `reads`, `updates` or `sends`."""
    target: str
    """A table, `mail`, or a task."""
    location: Location


class Answer(NamedTuple):
    """How a call has ended: with an HTTP status, a simple value or an exception."""

    text: str
    is_error: bool = False
    is_refusal: bool = False
    """Whether it is an error, a status from 400 on, or False."""


class Fact(NamedTuple):
    """Something that a trial measures."""

    target: str
    description: str
    is_count: bool = False
    """Whether it counts rows or messages, so that a higher value means that something was repeated."""


@dataclass
class Outcome:
    """The result of one trial."""

    answers: dict[int, Answer] = field(default_factory=dict)
    """By caller."""
    later_error: str = ""
    """How one more call has failed, after the others had ended."""
    before: dict[Fact, Value] = field(default_factory=dict)
    after: dict[Fact, Value] = field(default_factory=dict)
    """The facts about the written tables and the messages. `before` has the same keys."""
    steps: list[Step] = field(default_factory=list)
    crossings: list[Step] = field(default_factory=list)
    """The steps before which a call could be overtaken."""
    has_effects: bool = False
    """Whether a call has sent a message, or written to a table that is not ignored."""
    effective_callers: set[int] = field(default_factory=set)
    """The callers that have sent a message, or committed a change of at least one such row."""

    @property
    def refusals(self) -> int:
        """How many calls have told their caller that they did not succeed."""
        return sum(answer.is_refusal for answer in self.answers.values())

    @property
    def errors(self) -> int:
        """How many calls have failed."""
        return sum(answer.is_error for answer in self.answers.values())


class Difference(NamedTuple):
    """A fact with two values."""

    fact: Fact
    expected: Value
    actual: Value

    @property
    def is_surplus(self) -> bool:
        """Whether there are more rows or messages than expected."""
        return self.fact.is_count and float(self.actual) > float(self.expected)


class Harm(enum.StrEnum):
    """The kinds of findings, from worst to least."""

    FAILS_FOR_GOOD = "fails from then on"
    DONE_TWICE = "done twice"
    WRONG_VALUE = "wrong value"
    HALF_DONE = "half done after a crash"
    BOTH_SUCCEED = "both succeed"
    FAILS_ONCE = "fails once"

    @property
    def fails_run(self) -> bool:
        """Whether a trial has seen lasting damage."""
        return self not in {Harm.BOTH_SUCCEED, Harm.FAILS_ONCE}


@dataclass(frozen=True)
class Finding:
    """An order of events that ends as no serial order does."""

    harm: Harm
    crossing: Step
    steps: list[Step]
    answers: dict[int, Answer]
    expected_answers: list[Answer]
    later_error: str
    differences: list[Difference]


def differences(expected: Outcome, actual: Outcome, noise: Collection[Fact] = ()) -> list[Difference]:
    """Return the facts in which two outcomes differ, except those in `noise`."""
    found = []
    for fact, initial in sorted((expected.before | actual.before).items()):
        difference = Difference(fact, expected.after.get(fact, initial), actual.after.get(fact, initial))
        if difference.expected != difference.actual and fact not in noise:
            found.append(difference)
    return found


def nearest(references: Sequence[Outcome], actual: Outcome, noise: Collection[Fact]) -> Outcome:
    """Return the reference from which an outcome differs least."""
    return min(references, key=lambda each: len(differences(each, actual, noise)))
