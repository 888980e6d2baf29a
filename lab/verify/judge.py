"""Checks the recorded history of a workload against the workload's consistency properties (promises)."""

import enum
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from coterie.testing.history import History, Verdict, check

from .guarantees import DeclaredGuarantees
from .workload import Promise, Workload

PROGRESS = "works again after the faults"


class Standing(enum.StrEnum):
    """Whether a checked property held, and whether the engine guarantees it."""

    KEPT = "kept"
    BROKEN = "broken"
    """The engine makes this promise and violated it: a bug."""
    OBSERVED = "not promised, and violated"
    NOT_OBSERVED = "not promised, and not violated"
    UNDECIDED = "undecided"


@dataclass(frozen=True, kw_only=True, slots=True)
class Judgement:
    """The result of checking one property. `why_not` is set if the engine does not guarantee the property."""

    workload: str
    promise: Promise
    verdict: Verdict
    why_not: str = ""

    @property
    def standing(self) -> Standing:
        """The checker's verdict, combined with whether the engine guarantees the property."""
        if self.verdict.status == "inconclusive":
            return Standing.UNDECIDED
        if self.why_not:
            return Standing.NOT_OBSERVED if self.verdict.ok else Standing.OBSERVED
        return Standing.KEPT if self.verdict.ok else Standing.BROKEN

    @property
    def reason(self) -> str:
        """The anomaly found and the reason why the property is not guaranteed, each only if there is one."""
        return ": ".join(filter(None, (self.verdict.anomaly, self.why_not)))


def judge(
    workload: Workload, history: History, guarantees: DeclaredGuarantees, faults: Collection[str]
) -> list[Judgement]:
    """Check a history against each promise of its workload.

    Promises are ordered: one that is kept implies those after it that have the same model. If no operation
    succeeded that could have shown a violation, the promise is undecided and not kept.
    """
    missing = _missing(workload, history)
    judgements: list[Judgement] = []
    implied: Verdict | None = None
    for promise in workload.promises:
        if implied is not None and implied.model == promise.model:
            verdict = implied
        else:
            verdict = check(history, promise.model, **promise.options)
            implied = verdict if verdict.ok else None
        if missing and verdict.status != "violated":
            verdict = Verdict(status="inconclusive", model=promise.model, sentence=missing)
        why_not = guarantees.why_not(workload.name, promise, faults)
        judgements.append(
            Judgement(workload=workload.name, promise=promise, verdict=verdict, why_not=why_not)
        )
    return judgements


def _missing(workload: Workload, history: History) -> str:
    """Return which kinds of operations never succeeded, in a sentence; empty if all did."""
    succeeded = [interval for interval in history.intervals if interval.outcome == "ok"]
    never = [name for name, shows in workload.evidence.items() if not any(map(shows, succeeded))]
    if not never:
        return ""
    return f"no {' and no '.join(never)} succeeded, so there is nothing to judge"


def judge_progress(
    workload: str,
    stuck: Iterable[str],
    within_s: float,
    guarantees: DeclaredGuarantees,
    faults: Collection[str],
) -> Judgement:
    """Return the verdict on liveness, which is violated if any client is `stuck` after the faults.

    If a crash may delete all data, it may delete what the workload needs, so progress is not promised.
    """
    promise = Promise(name=PROGRESS, model="progress")
    verdict = Verdict(status="ok", model="progress")
    names = ", ".join(sorted(stuck))
    if names:
        sentence = (
            f"{within_s:g} s after everything was healed, {names} had still not succeeded in all that the "
            "workload does"
        )
        verdict = Verdict(status="violated", model="progress", anomaly="no-progress", sentence=sentence)
    why_not = guarantees.why_not_durable(workload, {"kill", "restart"} & set(faults))
    return Judgement(workload=workload, promise=promise, verdict=verdict, why_not=why_not)
