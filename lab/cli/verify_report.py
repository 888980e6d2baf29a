"""The output of `python -m lab verify`: a progress bar and a text report, or one JSON object."""

import contextlib
import shlex
from collections import Counter
from collections.abc import Iterator

from rich.progress import BarColumn, Progress, TaskID, TextColumn, TimeElapsedColumn

from coterie._core.ports import mask_url
from coterie._ops.cli.output import Cell, console, echo, print_json, print_styled, print_table

from ..verify import Judgement, Report, Run, VerifyConfig
from ..verify.report import WorkloadReport
from ..verify.tally import sparkline

_TIMELINE_WIDTH = 40
"""How many characters a timeline has."""
_STYLES = {"KEPT": "green", "BROKEN": "bold red", "OBSERVED": "yellow", "UNDECIDED": "yellow"}
_WORDS = {
    "KEPT": "kept",
    "BROKEN": "BROKEN",
    "OBSERVED": "not promised: violated",
    "NOT_OBSERVED": "not promised: not violated",
    "UNDECIDED": "undecided",
}


class TextReport:
    """Shows a progress bar during a run, and prints the report as text afterwards."""

    # Both are set by `running`.
    _bar: Progress
    _task: TaskID

    def __init__(self, config: VerifyConfig) -> None:
        self._config = config
        self.command: str = _command(config)
        self._has_announced = False

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        columns = (
            TextColumn("{task.description:<36}"),
            BarColumn(bar_width=24),
            TimeElapsedColumn(),
            TextColumn("{task.fields[facts]}", style="dim"),
        )
        terminal = console()
        with Progress(*columns, console=terminal, transient=True, disable=not terminal.is_terminal) as bar:
            name = self._config.engine.partition(":")[0]
            self._bar = bar
            self._task = bar.add_task(f"starting {name}", total=self._config.time_s, facts="")
            yield

    def show_progress(self, run: Run | None) -> None:
        if run is None:
            return
        if run.workloads and not self._has_announced:
            self._has_announced = True
            if not console().is_terminal:
                what = f"{run.system.name} {run.system.version}".strip()
                echo(f"{what}: {self._config.time_s:g} s of work; Ctrl-C judges what there is", err=True)
        counts = run.counts
        current = run.nemesis.current
        facts = f"{counts['ok']:,} ok, {counts['failed']:,} failed, {counts['unknown']:,} unknown"
        description = run.phase
        if current is not None and run.phase in {"faults", "work"}:
            description = str(current)
        self._bar.update(
            self._task,
            description=description,
            completed=min(run.now(), self._config.time_s) if run.workloads else 0,
            facts=facts,
        )

    def print_report(self, report: Report, *, strict: bool) -> None:
        print_styled(_title(report), "bold")
        for line in _summary_lines(report):
            print_styled(line)
        if report.trouble:
            print_styled(f"The cluster could not be healed: {report.trouble}", "red")
        _print_timelines(report)
        _print_judgements(report)
        for part, judgement in report.findings:
            _print_finding(part, judgement)
        print_styled("Histories", "bold")
        for part in report.parts:
            if part.path is not None:
                print_styled(f"  {part.check_command}", "cyan")
        print_styled("The same plan again", "bold")
        print_styled(f"  {self.command}", "cyan")
        print_styled(*_verdict(report, strict))


class JsonReport:
    """Prints nothing during a run, and the report as one JSON object afterwards."""

    def __init__(self, config: VerifyConfig) -> None:
        self.command: str = _command(config)

    def running(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()

    def show_progress(self, run: Run | None) -> None: ...

    def print_report(self, report: Report, *, strict: bool) -> None:
        print_json({**report.to_json(), "exit_code": report.exit_code(strict=strict), "again": self.command})


type VerifyReport = TextReport | JsonReport
"""Prints the progress and the report of a run, in either format."""


def _title(report: Report) -> str:
    origin = f" ({report.origin})" if report.origin else ""
    name = f"{report.engine} {report.version}".strip()
    return f"{name}{origin}, {report.what}, seed {report.config.seed}"


def _summary_lines(report: Report) -> Iterator[str]:
    counts = report.counts
    config = report.config
    cut = ", interrupted" if report.interrupted else ""
    yield (
        f"{counts['ok']:,} ok, {counts['failed']:,} failed and {counts['unknown']:,} unknown operations of "
        f"{config.clients} clients in {report.elapsed_s:.1f} s{cut}"
    )
    kinds = Counter(fault.kind for fault in report.faults if fault.happened)
    leaders = sum(fault.leader for fault in report.faults if fault.happened)
    listed = ", ".join(f"{kind} {count}" for kind, count in kinds.items())
    yield f"faults: {listed} ({leaders} at the leader)" if listed else "faults: none"
    for fault in report.faults:
        if fault.trouble:
            yield f"  {fault} at {fault.start_s:.1f} s: {fault.trouble}"
    yield from report.remarks


def _print_timelines(report: Report) -> None:
    rows: list[list[Cell]] = []
    for part in report.parts:
        tally = part.tally
        each = len(tally.buckets) // _TIMELINE_WIDTH
        successes = [
            sum(b.ok for b in tally.buckets[n * each : (n + 1) * each]) for n in range(_TIMELINE_WIDTH)
        ]
        rows.append(
            [
                part.workload.name,
                (sparkline(successes), "green"),
                *(f"{tally.counts[name]:,}" for name in ("ok", "failed", "unknown")),
                f"{tally.latency_ms(0.5):.1f}",
                f"{tally.latency_ms(0.99):.1f}",
                f"{tally.gap_s:.1f}",
            ]
        )
    rows.append([("faults", "dim"), (_fault_line(report), "red"), "", "", "", "", "", ""])
    columns = ("workload", "successes over time", "ok", "failed", "unknown", "p50 ms", "p99 ms", "gap s")
    print_table(columns, rows)


def _fault_line(report: Report) -> str:
    """Return the timeline of faults: `=` during a partition, else the fault's initial, such as K for kill."""
    line = [" "] * _TIMELINE_WIDTH
    width_s = report.elapsed_s / _TIMELINE_WIDTH
    for fault in report.faults:
        end_s = report.elapsed_s if fault.end_s is None else fault.end_s
        first = min(int(fault.start_s / width_s), _TIMELINE_WIDTH - 1)
        last = min(int(end_s / width_s), _TIMELINE_WIDTH - 1)
        for column in range(first, last + 1):
            line[column] = fault.kind[0].upper() if fault.kind != "partition" else "="
    return "".join(line)


def _print_judgements(report: Report) -> None:
    rows: list[list[Cell]] = []
    for judgement in report.judgements:
        name = judgement.standing.name
        rows.append(
            [
                judgement.workload,
                judgement.promise.name,
                (_WORDS[name], _STYLES.get(name, "dim")),
                judgement.reason,
            ]
        )
    print_table(("workload", "promise", "verdict", ""), rows)


def _print_finding(part: WorkloadReport, judgement: Judgement) -> None:
    verdict = judgement.verdict
    print_styled(f"{part.workload.name}, {judgement.promise.name}: {verdict.anomaly or 'undecided'}", "bold")
    print_styled(f"  {verdict.sentence[:1].upper()}{verdict.sentence[1:]}.")
    lines = str(verdict).splitlines()[1:]
    for line in lines[:8]:
        print_styled(f"  {line[:160]}", "dim")
    if len(lines) > 8:
        print_styled(f"    and {len(lines) - 8} more", "dim")


def _verdict(report: Report, strict: bool) -> tuple[str, str]:
    if report.broken:
        return f"{report.headline}.", "bold red"
    if report.exit_code(strict=strict) == 1:
        return "What was promised was kept, and what was not was violated (--strict).", "red"
    if report.doubt:
        return f"{report.doubt}.", "yellow"
    observed = len({part.workload.name for part, j in report.findings})
    if observed:
        many = "a workload" if observed == 1 else f"{observed} workloads"
        return f"Every promise was kept. What is not promised was violated in {many}.", "green"
    return "Every promise was kept.", "green"


def _command(config: VerifyConfig) -> str:
    default = VerifyConfig(engine=config.engine)
    words = ["python", "-m", "lab", "verify", mask_url(config.engine)]
    pairs = (
        ("--nodes", str(config.members), config.members == default.members),
        ("--workload", ",".join(config.workloads), config.workloads == default.workloads),
        ("--faults", ",".join(config.faults) or "none", config.faults == default.faults),
        ("--time", f"{config.time_s:g}s", config.time_s == default.time_s),
        ("--clients", str(config.clients), config.clients == default.clients),
        ("--rate", f"{config.rate_per_s:g}", config.rate_per_s == default.rate_per_s),
    )
    for option, value, is_default in pairs:
        if not is_default:
            words += [option, value]
    for name, value in config.settings.items():
        words += ["--set", f"{name}={value}"]
    return shlex.join([*words, "--seed", str(config.seed)])
