"""The results of a verification run, and their JSON form."""

import json
import shlex
from collections import Counter
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path

from coterie.testing.history import History

from .config import VerifyConfig
from .guarantees import DeclaredGuarantees
from .judge import Judgement, Standing
from .nemesis import InjectedFault
from .plan import Fault
from .tally import Tally
from .workload import Workload


@dataclass(frozen=True, kw_only=True, slots=True)
class WorkloadReport:
    """The history, statistics and verdicts of one workload."""

    workload: Workload
    history: History
    tally: Tally
    judgements: tuple[Judgement, ...]
    recovered_s: float | None
    """How long after the healing all clients had succeeded again."""
    path: Path | None = None
    """Where the history was written."""

    @property
    def check_command(self) -> str:
        """The command that checks the saved history again, against the workload's strongest property."""
        promise = self.workload.promises[0]
        command = ["coterie", "check-history", str(self.path), "--model", promise.model]
        for name, value in sorted(promise.options.items()):
            command += ["-o", f"{name}={value if isinstance(value, str) else json.dumps(value)}"]
        return shlex.join(command)


@dataclass(frozen=True, kw_only=True, slots=True)
class Report:
    """The results of a verification run: its configuration, its faults, and each workload's verdicts."""

    config: VerifyConfig
    engine: str
    version: str
    origin: str
    members: int
    """How many members were started; 0 for an engine that was already running."""
    guarantees: DeclaredGuarantees
    plan: tuple[Fault, ...]
    faults: tuple[InjectedFault, ...]
    parts: tuple[WorkloadReport, ...]
    left_out: Mapping[str, str]
    elapsed_s: float
    """The time from the first operation to the last."""
    worked_s: float
    """How long the workloads and faults ran. This excludes the healing and the final reads."""
    interrupted: bool = False
    trouble: str = ""
    """The error message, if healing the cluster or deleting the run's data failed."""

    @property
    def what(self) -> str:
        """A description of the cluster for the report's title: its number of members and its settings."""
        members = {0: "as it runs", 1: "1 member"}.get(self.members, f"{self.members} members")
        settings = (f"{name}={value}" for name, value in self.config.settings.items())
        return ", ".join((members, *settings))

    @property
    def remarks(self) -> list[str]:
        """Extra lines for the report: the skipped workloads and faults, and the engine's own notes."""
        reasons: dict[str, list[str]] = {}
        for name, why in self.left_out.items():
            reasons.setdefault(why, []).append(name)
        left_out = (f"left out: {', '.join(names)}: {why}" for why, names in reasons.items())
        return [*left_out, *(f"note: {note}" for note in self.guarantees.notes)]

    @property
    def judgements(self) -> tuple[Judgement, ...]:
        """The judgements of all workloads."""
        return tuple(judgement for part in self.parts for judgement in part.judgements)

    @property
    def broken(self) -> tuple[Judgement, ...]:
        """The judgements of the properties that the engine guarantees, but violated."""
        return tuple(j for j in self.judgements if j.standing is Standing.BROKEN)

    @property
    def findings(self) -> list[tuple[WorkloadReport, Judgement]]:
        """The violated or undecided judgements, guaranteed or not, without repeating a workload's message."""
        found: dict[tuple[str, str], tuple[WorkloadReport, Judgement]] = {}
        for part in self.parts:
            for judgement in part.judgements:
                if not judgement.verdict.ok:
                    found.setdefault((judgement.workload, judgement.verdict.sentence), (part, judgement))
        return list(found.values())

    @property
    def counts(self) -> Counter[str]:
        """How many operations are ok, failed and unknown."""
        return sum((part.tally.counts for part in self.parts), Counter())

    @property
    def doubt(self) -> str:
        """Why the run is inconclusive even if it found no violation; empty if it is conclusive."""
        if self.interrupted:
            return "Interrupted: no promise was seen broken until then"
        if self.faults and not any(fault.happened for fault in self.faults):
            return "No promise was seen broken, but none of the faults could be done"
        if any(j.standing is Standing.UNDECIDED for j in self.judgements):
            return "No promise was seen broken, but not all could be judged"
        return ""

    @property
    def headline(self) -> str:
        """The result of the run, in one sentence without its full stop."""
        if not self.broken:
            return self.doubt or "Every promise was kept"
        names = "; ".join(f"{judgement.workload}, {judgement.promise.name}" for judgement in self.broken)
        count = len(self.broken)
        subject = "A promise was" if count == 1 else f"{count} promises were"
        return f"{subject} broken: {names}"

    @property
    def verdict(self) -> str:
        """The result of the run in one word: `violated`, `inconclusive` or `ok`."""
        if self.broken:
            return "violated"
        if self.doubt:
            return "inconclusive"
        return "ok"

    def exit_code(self, *, strict: bool = False) -> int:
        """Return 1 for a violation, 130 for an interrupted run, 3 for an inconclusive one, or 0.

        With `strict` a violation of what is not promised counts, too.
        """
        standings = {judgement.standing for judgement in self.judgements}
        if Standing.BROKEN in standings or (strict and Standing.OBSERVED in standings):
            return 1
        if self.interrupted:
            return 130
        return 3 if self.doubt else 0

    def to_json(self) -> dict[str, object]:
        """Return the report as a JSON-serializable dict."""
        return {
            "engine": self.engine,
            "version": self.version,
            "origin": self.origin,
            "members": self.members,
            "settings": dict(self.config.settings),
            "seed": self.config.seed,
            "clients": self.config.clients,
            "rate_per_s": self.config.rate_per_s,
            "time_s": self.config.time_s,
            "worked_s": round(self.worked_s, 3),
            "elapsed_s": round(self.elapsed_s, 3),
            "interrupted": self.interrupted,
            "trouble": self.trouble or None,
            "left_out": dict(self.left_out),
            "operations": _counts(self.counts),
            "faults": [_fault(fault) for fault in self.faults],
            "plan": [asdict(fault) for fault in self.plan],
            "workloads": [_part(part) for part in self.parts],
            "verdict": self.verdict,
        }


def _counts(counts: Counter[str]) -> dict[str, int]:
    return {name: counts[name] for name in ("ok", "failed", "unknown")}


def _fault(fault: InjectedFault) -> dict[str, object]:
    return {
        "kind": fault.kind,
        "member": fault.member,
        "leader": fault.leader,
        "cut": fault.cut or None,
        "start_s": round(fault.start_s, 3),
        "end_s": None if fault.end_s is None else round(fault.end_s, 3),
        "happened": fault.happened,
        "trouble": fault.trouble or None,
    }


def _part(part: WorkloadReport) -> dict[str, object]:
    tally = part.tally
    return {
        "workload": part.workload.name,
        "operations": _counts(tally.counts),
        "errors": dict(tally.errors),
        "latency_ms": {"p50": round(tally.latency_ms(0.5), 3), "p99": round(tally.latency_ms(0.99), 3)},
        "longest_gap_s": round(tally.gap_s, 3),
        "recovered_s": None if part.recovered_s is None else round(part.recovered_s, 3),
        "availability": [
            {"ok": bucket.ok, "failed": bucket.failed, "unknown": bucket.unknown} for bucket in tally.buckets
        ],
        "availability_width_s": round(tally.width_s, 3),
        "history": None if part.path is None else str(part.path),
        "promises": [
            {
                "promise": judgement.promise.name,
                "model": judgement.promise.model,
                "options": dict(judgement.promise.options),
                "standing": judgement.standing.name.lower(),
                "why_not": judgement.why_not or None,
                **judgement.verdict.to_json(part.history),
            }
            for judgement in part.judgements
        ],
    }
