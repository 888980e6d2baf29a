"""The page around the drawings."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from coterie._core.gateway.html import Markup, Template, element
from coterie.testing.pages import PAGE, fault_list, headline

from ..judge import Judgement, Standing
from ..report import Part, Report
from .timeline import draw_timeline
from .witness import draw_witness

__all__ = ["render"]

_WORDS = {
    Standing.KEPT: "✓ kept",
    Standing.BROKEN: "▲ broken",
    Standing.OBSERVED: "not promised: violated",
    Standing.NOT_OBSERVED: "not promised: not violated",
    Standing.UNDECIDED: "? undecided",
}
_SHOWN = 40
_PAGE = Template(
    PAGE.style
    + """
.broken { color: var(--accent); font-weight: 600; }
.ok { fill: var(--ok); color: var(--ok); } .failed { fill: var(--failed); color: var(--failed); }
.unknown { fill: var(--unknown); color: var(--unknown); } b.latency { color: var(--call); }
path.latency { fill: none; stroke: var(--call); stroke-width: 1.4; } path.p99 { stroke: var(--handler); }
.grid { stroke: var(--line); } .worked { stroke: var(--faint); stroke-dasharray: 3 3; }
"""
)


def render(report: Report, *, command: str = "") -> str:
    """Return the page. `command` is what makes the same plan again."""
    title = f"coterie verify {report.engine} {report.version}".strip()
    return _PAGE.render(
        title,
        _head(report, title, command),
        element("h2", "Promises"),
        _promises(report),
        element("h2", "Over time"),
        element(
            "p",
            "Operations of each workload by when they ended: ",
            element("b", "ok", class_="ok"),
            ", ",
            element("b", "failed", class_="failed"),
            " (certainly without effect; conflicts count here), ",
            element("b", "unknown", class_="unknown"),
            ". Below them the ",
            element("b", "latency", class_="latency"),
            " of those that are ok: the median and, paler, the 99th percentile. "
            "A star marks a fault of the leader.",
            class_="soft",
        ),
        element("div", draw_timeline(report), class_="panel"),
        _numbers(report.parts),
        [element("h2", "Witnesses"), *_witnesses(report)] if report.findings else "",
        fault_list(
            (fault.kind, fault.start_s, fault.end_s, f"{fault}. {fault.trouble}".strip())
            for fault in report.faults
        ),
        _histories(report.parts),
    )


def _head(report: Report, title: str, command: str) -> Markup:
    config, counts = report.config, report.counts
    facts = (
        report.origin,
        report.what,
        f"{config.clients} clients",
        f"{report.elapsed_s:.1f} s",
        f"seed {config.seed}",
        f"{counts['ok']:,} ok, {counts['failed']:,} failed, {counts['unknown']:,} unknown",
        "interrupted" if report.interrupted else "",
    )
    return headline(
        title,
        report.headline,
        bad=bool(report.broken),
        message=f"The cluster could not be healed: {report.trouble}" if report.trouble else "",
        facts=filter(None, facts),
        command=command,
    )


def _promises(report: Report) -> Iterator[Markup]:
    rows = []
    for judgement in report.judgements:
        verdict = element("span", _WORDS[judgement.standing], class_=judgement.standing.name.lower())
        rows.append((judgement.workload, judgement.promise.name, verdict, judgement.reason))
    yield _table(("Workload", "Promise", "Verdict", "Why"), rows)
    for remark in report.remarks:
        yield element("p", remark[0].upper(), remark[1:], class_="soft")


def _numbers(parts: Iterable[Part]) -> Markup:
    rows = []
    for part in parts:
        tally = part.tally
        rows.append(
            (
                part.workload.name,
                *(f"{tally.counts[name]:,}" for name in ("ok", "failed", "unknown")),
                f"{tally.latency_ms(0.5):.1f}",
                f"{tally.latency_ms(0.99):.1f}",
                f"{tally.gap_s:.1f}",
                "" if part.recovered_s is None else f"{part.recovered_s:.1f}",
                ", ".join(f"{name} {count:,}" for name, count in tally.errors.most_common()),
            )
        )
    numbers = ("Ok", "Failed", "Unknown", "Median, ms", "99 %, ms", "Longest gap, s", "Recovered after, s")
    return _table(("Workload", *numbers, "Errors"), rows, numbers=numbers)


def _table(columns: tuple[str, ...], rows: Iterable[Iterable[str]], *, numbers: Iterable[str] = ()) -> Markup:
    styles = ["number" if column in numbers else None for column in columns]
    cells = [("th", columns), *(("td", row) for row in rows)]
    lines = [
        element("tr", [element(kind, cell, class_=style) for cell, style in zip(row, styles, strict=True)])
        for kind, row in cells
    ]
    return element("div", element("table", lines), class_="panel")


def _witnesses(report: Report) -> Iterator[Markup]:
    for part, judgement in report.findings:
        yield from _witness(part, judgement)


def _witness(part: Part, judgement: Judgement) -> Iterator[Markup]:
    verdict = judgement.verdict
    anomaly = element("span", verdict.anomaly or "undecided", class_="broken")
    yield element("h3", f"{part.workload.name}, {judgement.promise.name}: ", anomaly)
    yield element("p", f"{verdict.sentence[:1].upper()}{verdict.sentence[1:]}.")
    if judgement.why_not:
        yield element("p", f"Not promised: {judgement.why_not}.", class_="soft")
    if verdict.witness:
        yield element("div", draw_witness(verdict.witness), class_="panel")
        lines = [
            f"lines {part.history.line(op.start)}-"
            f"{'?' if op.outcome == 'unknown' else part.history.line(op.end)}  {op}"
            for op in verdict.witness[:_SHOWN]
        ]
        yield element("details", element("summary", "The operations"), element("pre", "\n".join(lines)))


def _histories(parts: Iterable[Part]) -> Iterator[Markup]:
    if lines := [part.check_command for part in parts if part.path is not None]:
        yield element("h2", "Histories")
        yield element("pre", "\n".join(lines))
