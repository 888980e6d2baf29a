"""`coterie doctor`: what is wrong now, and what helps."""

from __future__ import annotations

import shlex
import shutil
import sys
import textwrap
import time
from typing import Annotated, Literal

import click
import msgspec

from ..errors import DeadlineExceeded, Unavailable
from ..gateway.admin.checks import CHECKS
from ..gateway.admin.diagnosis import Finding, finding
from ..gateway.admin.doctor import Diagnosis, doctor
from ..gateway.admin.registry import Cli
from ..kernel import Runtime
from ..kernel.questions import TIMEOUT_S
from .generator import Program, command
from .output import echo, print_json, visible

__all__ = ["diagnose"]

_COLOURS = {"critical": "red", "warning": "yellow", "healing": "green"}
_MARGIN = " " * 10


@command("doctor")
def diagnose(
    program: Program,
    *,
    ignore: Annotated[tuple[str, ...], Cli(choices=tuple(sorted(CHECKS)))] = (),
    fail_on: Literal["warning", "critical"] = "warning",
) -> None:
    """Say what is wrong now, most urgent first, with a command that helps.

    It asks every node of TARGET and reads the engine. The exit code is 1 if something needs you.

    Options:
        --ignore CHECK: Leave out this check.
        --fail-on: Exit with 1 if a finding is at least this urgent.

    Examples:
        coterie doctor examples/shop.py
        coterie doctor shop:app --ignore engine_without_sync
        coterie doctor shop:app --fail-on critical --json   # for a monitoring check
    """
    try:
        found = program.run(_examine)
    except (Unavailable, DeadlineExceeded) as error:
        summary = f"This machine cannot reach the engine: {error.message}"
        found = Diagnosis(time.time(), 0, [finding("engine_unreachable", summary)])
    findings = [
        msgspec.structs.replace(each, command=each.command.replace("TARGET", shlex.quote(program.target), 1))
        for each in found.findings
        if each.check not in ignore
    ]
    if program.json:
        print_json(msgspec.structs.replace(found, findings=findings))
    else:
        _show(findings, found.nodes)
    if any(each.urgency in {"critical", fail_on} for each in findings):
        sys.exit(1)


async def _examine(runtime: Runtime) -> Diagnosis:
    TIMEOUT_S.set(6.0)  # Long enough for the nodes to finish their probes.
    return await doctor(runtime)


def _show(findings: list[Finding], nodes: int) -> None:
    count = sum(each.urgency != "healing" for each in findings)
    headline = {0: "Nothing needs you.", 1: "One thing needs you."}.get(count, f"{count} things need you.")
    echo(f"{click.style(headline, bold=True)} {nodes} node{'' if nodes == 1 else 's'} answered.")
    for each in findings:
        label = click.style(each.urgency.ljust(len(_MARGIN)), fg=_COLOURS[each.urgency], bold=True)
        echo(f"\n{label}{click.style(_wrapped(each.summary), bold=True)}")
        echo(_MARGIN + _wrapped(f"{each.consequence} [{each.check}]"))
        echo(_MARGIN + click.style(visible(each.command), fg="cyan"))


def _wrapped(text: str) -> str:
    width = max(40, min(shutil.get_terminal_size((110, 0)).columns, 110)) - len(_MARGIN)
    return f"\n{_MARGIN}".join(textwrap.wrap(visible(text), width, break_on_hyphens=False))
