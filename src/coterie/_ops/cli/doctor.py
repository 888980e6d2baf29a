"""`coterie doctor`: reports current problems and how to fix them."""

import re
import shutil
import sys
import textwrap
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Literal

import click
import msgspec

from coterie._core.cluster.node_requests import TIMEOUT_S
from coterie._core.effects import OUTAGES
from coterie._core.kernel.command_line import CommandLine
from coterie._core.kernel.runtime import Runtime
from coterie._core.ranges import check_known

from ..doctor.checks import CHECKS, Finding
from ..doctor.diagnosis import Facts
from ..doctor.doctor import Diagnosis, doctor
from .generator import CliProgram, command
from .output import echo, print_json, visible

_COLOURS = {"critical": "red", "warning": "yellow", "healing": "green"}
_MARGIN = " " * 10


@command("doctor")
def diagnose(
    program: CliProgram,
    *,
    ignore: tuple[str, ...] = (),
    fail_on: Literal["warning", "critical"] = "warning",
) -> None:
    """Report current problems, most urgent first, each with a command that helps.

    Queries every node of TARGET, and the engine. The exit code is 1 if a problem needs your attention.

    Options:
        --ignore CHECK: Leave out this check.
        --fail-on: Exit with 1 if a finding is at least this urgent.

    Examples:
        coterie doctor examples/shop.py
        coterie doctor shop:app --ignore engine_without_sync
        coterie doctor shop:app --fail-on critical --json   # for a monitoring check
    """
    known = [*CHECKS, *(name for each in program.app._extensions for name in each.checks)]
    for name in ignore:
        check_known(name, known, f"--ignore: there is no check {name!r}")
    try:
        found = program.run(_examine)
    except OUTAGES as error:
        found = Diagnosis.of(Facts(time.time(), [], {}, unreachable=error.message))
    findings = list(_findings_to_show(found.findings, ignore, program.app.state(CommandLine).suggest))
    if program.json:
        print_json(msgspec.structs.replace(found, findings=findings))
    else:
        _show(findings, found.nodes)
    if any(each.urgency in {"critical", fail_on} for each in findings):
        sys.exit(1)


def _findings_to_show(
    findings: Iterable[Finding], ignore: tuple[str, ...], suggest: Callable[[str], str]
) -> Iterator[Finding]:
    """Yield the findings with TARGET filled into their commands.

    Replace an ignored finding by its symptoms.
    """
    for each in findings:
        symptoms = tuple(_findings_to_show(each.symptoms, ignore, suggest))
        if each.check in ignore:
            yield from symptoms
        else:
            helps = suggest(each.command)
            yield msgspec.structs.replace(each, command=helps, symptoms=symptoms)


async def _examine(runtime: Runtime) -> Diagnosis:
    TIMEOUT_S.set(6.0)  # Long enough for the nodes to finish their probes.
    return await doctor(runtime)


def _show(findings: list[Finding], nodes: int) -> None:
    count = sum(each.urgency != "healing" for each in findings)
    headline = {0: "No problems found.", 1: "1 problem found."}.get(count, f"{count} problems found.")
    echo(f"{click.style(headline, bold=True)} {nodes} node{'' if nodes == 1 else 's'} answered.")
    for each in findings:
        label = click.style(each.urgency.ljust(len(_MARGIN)), fg=_COLOURS[each.urgency], bold=True)
        echo(f"\n{label}{click.style(_wrapped(each.summary), bold=True)}")
        echo(_MARGIN + _wrapped(f"{each.consequence} [{each.check}]"))
        for symptom in each.symptoms:
            first_clause = re.split(r"[.:] ", symptom.summary)[0].rstrip(".")
            echo(_MARGIN + click.style(_wrapped(f"Symptom: {first_clause}."), dim=True))
        echo(_MARGIN + click.style(visible(each.command), fg="cyan"))


def _wrapped(text: str) -> str:
    width = max(40, min(shutil.get_terminal_size((110, 0)).columns, 110)) - len(_MARGIN)
    return f"\n{_MARGIN}".join(textwrap.wrap(visible(text), width, break_on_hyphens=False))
