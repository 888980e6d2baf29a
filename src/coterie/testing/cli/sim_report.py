"""The output of `coterie sim`: progress and results as text, or one JSON object at the end."""

import contextlib
import json
import os
import shlex
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from rich.progress import BarColumn, MofNCompleteColumn, TextColumn, TimeElapsedColumn
from rich.progress import Progress as ProgressBar

from coterie._core.system.paths import make_folder
from coterie._ops.cli.output import console, print_json, print_styled

from ..simulation import Result
from ..simulation.diagram import render
from ..simulation.errors import without_simulator
from ..simulation.program import Campaign, CampaignProgress, ShrunkFailure, Trial
from ..simulation.universes.shrink import runs_of

_FOLDER = Path(".coterie") / "sim"
"""The folder for the diagrams of failed simulations, and for the files that `--replay` reads."""
_EVERY_S = 15.0
"""How often a line is printed where there is no progress bar."""
_WRITE = "at {at_s:.3f} s, {host}: {text}  {place}"


class TextReport:
    """Prints the progress and the results of `coterie sim` as text."""

    def __init__(self, target: str, trial: Trial) -> None:
        self._target = target
        self._trial = trial
        self._bar: Any = None
        self._task: Any = None
        self._printed_s = 0.0

    @contextlib.contextmanager
    def _progress(self, what: str, total: int) -> Iterator[None]:
        columns = (
            TextColumn("{task.description}"),
            BarColumn(bar_width=24),
            MofNCompleteColumn(),
            TimeElapsedColumn(),
            TextColumn("{task.fields[facts]}", style="dim"),
        )
        on = console()
        with ProgressBar(*columns, console=on, transient=True, disable=not on.is_terminal) as bar:
            self._bar = bar
            self._task = bar.add_task(what, total=total, facts="")
            self._printed_s = time.monotonic()
            yield

    def _update(self, completed: int, facts: str) -> None:
        """Advance the progress bar. If the output is not a terminal, print a line periodically instead."""
        self._bar.update(self._task, completed=completed, facts=facts)
        now_s = time.monotonic()
        if not console().is_terminal and now_s > self._printed_s + _EVERY_S:
            self._printed_s = now_s
            task = self._bar.tasks[0]
            print_styled(f"{task.description}: {completed:,} of {task.total:,}, {facts}")

    def exploring(self, progress: CampaignProgress) -> contextlib.AbstractContextManager[None]:
        return self._progress("universes", progress.total)

    def step(self, progress: CampaignProgress) -> None:
        fired = sum(progress.faults.values())
        facts = f"{progress.rate:.1f}/s, {fired} faults of {len(progress.faults)} classes"
        self._update(progress.done, facts)

    def shrinking(self, budget: int) -> contextlib.AbstractContextManager[None]:
        return self._progress("shrinking the failure", budget)

    def shrunk(self, runs: int, best: Result) -> None:
        self._update(runs, f"{len(best.fired)} faults")

    def summary(self, campaign: Campaign, *, interrupted: bool) -> None:
        progress = campaign.progress
        for line in _summary(progress, self._trial, interrupted=interrupted):
            print_styled(line)
        if not progress.is_sealed:
            print_styled(
                "no network sandbox on this system: an unknown C library can reach real servers", "yellow"
            )
        if campaign.failing is None and progress.done:
            print_styled(_verdict(progress), "yellow" if progress.doubts() else "green")
        if campaign.failing is not None:
            seed = campaign.failing.seed
            promise = campaign.failing.promise
            print_styled(f"Universe {seed} failed ({promise}). Looking for the faults that matter ...")

    def finding(self, finding: ShrunkFailure) -> None:
        result = finding.result
        print_styled("")
        if result.verdict == "ok":
            print_styled(f"Universe {result.seed} keeps its promises.", "green")
        else:
            print_styled(f"Universe {result.seed} breaks a promise ({result.promise}).", "bold red")
            print_styled(f"{result.message[:1].upper()}{result.message[1:]}.")
        for title, lines in _sections(finding):
            print_styled(title, "bold")
            for line in lines:
                print_styled(f"  {line}")
        saved = save(self._target, self._trial, finding)
        print_styled("Diagram", "bold")
        print_styled(f"  {saved['diagram']}", "cyan")
        print_styled("Replay", "bold")
        print_styled(f"  {saved['replay']}", "cyan")
        if not finding.repeatable:
            print_styled("A second run behaved differently: the program is not repeatable.", "red")


class JsonReport:
    """Prints the results of `coterie sim --json` as one object at the end."""

    def __init__(self, target: str, trial: Trial) -> None:
        self._target = target
        self._trial = trial
        self._facts: dict[str, object] = {}

    def exploring(self, progress: CampaignProgress) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()

    def step(self, progress: CampaignProgress) -> None: ...

    def shrinking(self, budget: int) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()

    def shrunk(self, runs: int, best: Result) -> None: ...

    def summary(self, campaign: Campaign, *, interrupted: bool) -> None:
        progress = campaign.progress
        self._facts = {
            "universes": progress.done,
            "interrupted": interrupted,
            "verdicts": {verdict.value: count for verdict, count in progress.verdicts.items()},
            "faults": dict(progress.faults),
            "never_fired": progress.never_fired(self._trial.faults),
            "operations": dict(progress.operations),
            "calls": dict(progress.calls),
            "workflows": dict(progress.workflows),
            "idle_clients": progress.idle(),
            "merged": dict(progress.merged),
            "events": progress.events,
            "actor_messages": progress.messages,
            "undrained": dict(progress.undrained),
            "not_judged": dict(progress.not_judged),
            "never_ran": progress.never_ran(),
            "sometimes": dict(progress.sometimes),
            "doubts": progress.doubts(),
            "sealed": progress.is_sealed,
            "universes_per_s": round(progress.rate, 2),
            "cpu_s": round(progress.cpu_s, 3),
            "virtual_s": round(progress.time_s, 3),
        }
        if campaign.failing is None:
            print_json(self._facts)

    def finding(self, finding: ShrunkFailure) -> None:
        result = finding.result
        facts = {
            "seed": result.seed,
            "verdict": result.verdict.value,
            "promise": result.promise,
            "message": result.message,
            "witness": result.detail,
            "faults": [
                {
                    "class": fired.kind,
                    "what": fired.what,
                    "at_s": round(fired.at_s, 6),
                    "duration_s": round(fired.duration_s, 6),
                }
                for fired in result.fired
            ],
            "workload": _runs(result),
            "writes": _writes(result),
            "faults_before": len(finding.first.fired),
            "runs": finding.runs,
            "edits": json.loads(result.edits.to_json()),
            "digest": result.digest,
            "repeatable": finding.repeatable,
            **save(self._target, self._trial, finding),
        }
        print_json({**self._facts, "universe": facts})


type Report = TextReport | JsonReport
"""The receiver of the progress and the results of `coterie sim`."""


def _counts(what: str, counts: dict[str, int]) -> str:
    total = sum(counts.values())
    return f"{total:,} {what} ({counts.get('ok', 0):,} ok, {counts.get('unknown', 0):,} unknown)"


def _summary(progress: CampaignProgress, trial: Trial, *, interrupted: bool) -> Iterator[str]:
    of = f" of {progress.total:,}" if interrupted or progress.done < progress.total else ""
    yield (
        f"{progress.done:,}{of} universes, {progress.time_s / 3600:.2f} h of virtual time "
        f"in {progress.elapsed_s:.1f} s ({progress.rate:.1f} universes/s)"
    )
    if progress.operations or progress.calls:
        operations = _counts("operations on maps", progress.operations)
        yield f"{operations}, {_counts('calls', progress.calls)}, {progress.looks:,} checks of promises"
    if progress.workflows:
        became = ", ".join(f"{count:,} {status}" for status, count in progress.workflows.most_common())
        yield f"{progress.workflows.total():,} runs of tasks and workflows ({became})"
    if progress.merged:
        checked = ", ".join(f"{count:,} {what}" for what, count in sorted(progress.merged.items()))
        yield f"checked in eventual and causal maps: {checked}"
    if progress.events:
        yield f"{progress.events:,} events handled by consumer groups"
    if progress.messages:
        yield f"{progress.messages:,} messages handled by actors"
    for name, count in progress.undrained.most_common():
        yield f"not checked for lost events in {count} of the universes: the group {name}"
    fired = ", ".join(f"{name} {count}" for name, count in progress.faults.most_common())
    yield f"faults: {fired or 'none'}"
    never = progress.never_fired(trial.faults)
    if never and progress.done == progress.total:  # One that ended early had no time for all of them.
        yield f"never fired: {', '.join(never)}"
    if progress.never_ran() and (interrupted or progress.done == progress.total):
        yield f"never ran: {', '.join(progress.never_ran())}"
    if progress.idle():
        yield f"never finished a run: {', '.join(progress.idle())}"
    if progress.not_judged:
        parts = (
            f"{name} in {count} universe{'s' if count > 1 else ''}"
            for name, count in progress.not_judged.most_common()
        )
        yield f"not checked while clocks were more than a minute apart: {', '.join(parts)}"
    for result in progress.undecided[:3]:
        yield f"universe {result.seed} could not be checked: {result.message}"


def _verdict(progress: CampaignProgress) -> str:
    doubts = progress.doubts()
    if doubts:
        return f"No broken promise was found, but {', and '.join(doubts)}."
    return "Every promise was kept."


def _sections(finding: ShrunkFailure) -> Iterator[tuple[str, list[str]]]:
    result = finding.result
    more = len(finding.first.fired) > len(result.fired)
    shrunk = f", of {len(finding.first.fired)} after {finding.runs} runs" if more else ""
    faults = [str(fired) for fired in result.fired] or ["none is needed"]
    yield f"Faults ({len(result.fired)}{shrunk})", faults
    if len(runs_of(result)) < len(runs_of(finding.first)):
        runs = ", ".join(f"{count} of {client}" for client, count in _runs(result).items())
        yield (
            f"Runs of workloads ({len(runs_of(result))}, of {len(runs_of(finding.first))})",
            [runs or "none is needed"],
        )
    if result.detail:
        title = "Witness" if result.verdict == "violated" else "Traceback"
        yield title, without_simulator(result.detail).splitlines()
    writes = _writes(result)
    if writes:
        yield (
            "Last writes",
            [_WRITE.format_map(each).replace(f"{Path.cwd()}/", "").rstrip() for each in writes],
        )
    if result.verdict == "crashed" and result.output:
        yield "Output", result.output.rstrip().splitlines()[-10:]


def _runs(result: Result) -> Counter[str]:
    return Counter(label.split("/")[1] for label in runs_of(result))


def _writes(result: Result) -> list[dict[str, object]]:
    """Return the writes and SQL statements that led up to the failure, in order."""
    events = (event for event in result.record if event.kind == "write")
    return [{"at_s": round(event.time_s, 6), "host": event.host, **event.detail} for event in events]


def save(target: str, trial: Trial, finding: ShrunkFailure) -> dict[str, str]:
    """Write a simulation's diagram and replay file. Return the diagram's path and the replay command."""
    result = finding.result
    make_folder(_FOLDER)
    stem = f"{trial.app.partition(':')[0].rpartition('.')[2]}-{result.seed}"
    diagram = _FOLDER / f"{stem}.html"
    words = ["coterie", "sim", target, *_options(trial), "--replay"]
    universe = str(result.seed)
    if len(result.edits):
        edits_file = _FOLDER / f"{stem}.json"
        edits_file.write_text(result.edits.to_json() + "\n")
        universe += f":{edits_file}"
    settings = os.environ.get("DJANGO_SETTINGS_MODULE")
    if target.startswith("coterie.django.") and settings:
        words.insert(0, f"DJANGO_SETTINGS_MODULE={settings}")  # manage.py has set it, and the shell has not.
    replay = shlex.join([*words, universe])
    diagram.write_text(render(result, title=f"{target}, universe {result.seed}", replay=replay))
    return {"diagram": str(diagram), "replay": replay}


def _options(trial: Trial) -> Iterator[str]:
    """Yield the command-line options that reproduce the settings of `trial`."""
    default = Trial(app=trial.app)
    if trial.nodes != default.nodes:
        yield from ("--nodes", str(trial.nodes))
    if trial.edges:
        yield from ("--edges", str(trial.edges), "--sync", trial.sync)
    if trial.faults != default.faults:
        yield from ("--faults", ",".join(trial.faults or ()) or "none")
    if not trial.is_length_drawn:
        yield from ("--time", f"{trial.duration_s:g}s")
    if trial.intensity != default.intensity:
        yield from ("--intensity", str(trial.intensity))
    if trial.weak:
        yield from ("--weak", ",".join(trial.weak))
    if trial.checks:
        yield from ("--checks", trial.checks)
    if trial.old:
        yield from ("--from", trial.old_name)
