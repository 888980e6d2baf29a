"""The `coterie sim` command, which runs an application in many simulations with injected faults."""

import contextlib
import os
import signal
import sys
from collections.abc import Collection
from pathlib import Path
from typing import Annotated

import click
from msgspec import Meta

from coterie._ops.admin.registry import Cli
from coterie._ops.cli import generator
from coterie._ops.cli.generator import Terminal, comma_separated
from coterie._ops.cli.options import as_json, load
from coterie.errors import InvalidArgument

lazy from ..simulation import Edits
lazy from ..simulation.host import django_project
lazy from ..simulation.program import Campaign, Trial, importable
lazy from ..simulation.program.faults.aimed import FAULTS
lazy from ..simulation.program.stage import plugins_for, trials_of
lazy from ..simulation.standin import Weakness
lazy from ..simulation.universes.forks import run_sealed
lazy from .check import old_program
lazy from .sim_report import JsonReport, Report, TextReport

__all__ = ["command"]

_FOUND = 1
_INCONCLUSIVE = 3


def _names(text: str, what: str, known: Collection[str]) -> tuple[str, ...]:
    names = comma_separated(text)
    for name in names:
        if name not in known:
            raise click.BadParameter(f"unknown {what} {name!r}; choose from {', '.join(known)}")
    return names


_Faults = Annotated[tuple[str, ...] | None, Cli(parse=lambda text: _names(text, "class of faults", FAULTS))]
_Weaknesses = Annotated[tuple[str, ...], Cli(parse=lambda text: _names(text, "weakness", list(Weakness)))]


@generator.command("sim", (as_json,))
def command(
    terminal: Terminal,
    target: str,
    *,
    universes: Annotated[int, Meta(ge=1, le=10_000_000)] = 100,
    jobs: Annotated[int, Meta(ge=1, le=1024)] | None = None,
    seed: Annotated[int, Meta(ge=0)] = 0,
    nodes: Annotated[int, Meta(ge=1, le=100)] = 3,
    edges: Annotated[int, Meta(ge=0, le=100)] = 0,
    sync: tuple[str, ...] = (),
    faults: _Faults = None,
    duration_s: Annotated[float | None, Cli("--time", time=("1s", "24h"))] = None,
    intensity: Annotated[int, Meta(ge=1, le=100)] = 1,
    weak: _Weaknesses = (),
    checks: str = "",
    old: Annotated[str | None, Cli("--from")] = None,
    shrink: Annotated[int, Meta(ge=0, le=100_000)] = 200,
    replay: str | None = None,
) -> None:
    """Run an application in many universes: simulations with faults, on simulated hosts in virtual time.

    TARGET declares `sim = coterie.testing.Simulation(app)`, its clients with @sim.workload, and its promises
    (the conditions that must hold) with @sim.always and @sim.eventually. A universe fails if it breaks a
    promise, or if the application raises an exception that it has not declared. A failing universe is shrunk
    and shown, and its seed reproduces it on any machine. Exits with 1 if a universe failed. Exits with 3 if a
    universe was inconclusive, no run of a workload succeeded, or a @sim.sometimes was never true.

    With `Simulation(app, other, ...)`, each of the apps gets its own nodes, engine and database.

    With --from, the nodes of the first app start on an old version. They are upgraded one by one, and some
    are rolled back, while clients of both versions are running.

    Options:
        --universes: The maximum number of universes to run. The first failure stops the search.
        --jobs: How many universes run in parallel; by default one per CPU.
        --seed: The seed of the first universe.
        --nodes: Nodes of each app in each universe.
        --edges: Edge nodes, which run the schedules.
        --sync MAP=PREFIX: What each edge syncs; {name} stands for the edge's name. Repeatable.
        --faults CLASS,...: Only these classes of faults (or none); by default each universe picks some.
        --time: How long faults are injected, in virtual time; by default each universe picks 8s to 1m.
        --intensity: Multiply the rate of random faults by at least this factor.
        --weak WEAKNESS,...: Let the engine break its guarantees: stale-reads, lost-writes, repeated-writes.
        --checks MODULE: A module whose PLUGIN runs additional checks in each universe.
        --from OLD: Upgrade from this version in each universe: its file, or git:REVISION for TARGET in that
            revision.
        --shrink: The maximum number of universes to run while shrinking a failure.
        --replay SEED[:FILE]: Run one universe, with the edits in FILE, and show it.

    Examples:
        coterie sim examples/shop.py --universes 1000 --jobs 2
        coterie sim examples/shop.py --faults crash,partition --time 5m
        coterie sim examples/shop.py --weak stale-reads
        coterie sim examples/shop.py --from git:HEAD~1
        coterie sim examples/plant.py --edges 2 --sync 'hours={name}/' --time 5m
        coterie sim examples/shop.py --replay 42
    """
    synced = ",".join(sync)
    requested = Trial(app=target, edges=edges, sync=synced, checks=checks, old_name=old or "")
    app, folder = run_sealed(lambda: _check(requested))
    with contextlib.ExitStack() as stack:
        folders: tuple[str, ...] = ()
        if old is not None:
            folders = stack.enter_context(old_program(target, app.partition(":")[0], old))
        trial = Trial(
            app=app,
            nodes=nodes,
            edges=edges,
            sync=synced,
            duration_s=duration_s or 60.0,
            is_length_drawn=duration_s is None,
            intensity=intensity,
            faults=faults,
            weak=weak,
            checks=checks,
            old=folders,
            old_name=old or "",
        )
        seeds = range(seed, seed + universes)
        campaign = Campaign(trial, path=(folder, *sys.path), seeds=seeds, jobs=jobs or os.cpu_count() or 1)
        report = JsonReport(target, trial) if terminal.json else TextReport(target, trial)
        for number in (signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, _interrupt)
        if replay is not None:
            sys.exit(_replay(campaign, report, *_parse_replay(replay)))
        sys.exit(_explore(campaign, report, shrink))


def _check(trial: Trial) -> tuple[str, str]:
    """Validate a trial, and return the app's import name and folder.

    This runs the application's code, so the process must be sealed off from real servers.
    """
    app = load(trial.app, {})[0]
    if trial.old_name:
        django_project.refuse_second_version()
    if bool(trial.sync.strip(", ")) != bool(trial.edges):
        raise InvalidArgument(
            "--edges and --sync must be used together", hint="--edges 2 --sync 'hours={name}/'"
        )
    found = importable(trial.app)
    for its_trial, each in trials_of(trial, app):
        plugins_for(its_trial, each)
    return found


def _interrupt(number: int, _frame: object) -> None:
    """Stop as Ctrl-C does, and report the results so far. A second signal exits immediately."""
    signal.signal(number, signal.SIG_DFL)
    raise KeyboardInterrupt(number)


def _parse_replay(replay: str) -> tuple[int, Edits]:
    seed, _, file = replay.partition(":")
    if not seed.isdecimal():
        raise InvalidArgument(f"invalid universe {replay!r}", hint="write SEED, or SEED:FILE")
    try:
        text = Path(file).read_text("utf-8-sig") if file else "{}"
    except OSError as error:
        raise InvalidArgument(f"the edits in {file} cannot be read: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise InvalidArgument(
            f"{file} must be UTF-8 text with edits of the recorded choices, as `coterie sim` writes them"
        ) from error
    try:
        return int(seed), Edits.from_json(text)
    except InvalidArgument as error:
        raise InvalidArgument(
            f"{file}: {error.message}", hint="use a file that `coterie sim` wrote"
        ) from None


def _explore(campaign: Campaign, report: Report, budget: int) -> int:
    interrupted = 0
    try:
        with report.exploring(campaign.progress), contextlib.closing(campaign.run()) as steps:
            for progress in steps:
                report.step(progress)
    except KeyboardInterrupt as error:
        interrupted = error.args[0] if error.args else signal.SIGINT
    report.summary(campaign, interrupted=bool(interrupted))
    if campaign.failing is not None:
        with report.shrinking(budget):
            finding = campaign.find(campaign.failing, budget=budget, on_run=report.shrunk)
        report.finding(finding)
        return _FOUND
    if interrupted:
        return 128 + interrupted
    return _INCONCLUSIVE if campaign.progress.doubts() else 0


def _replay(campaign: Campaign, report: Report, seed: int, edits: Edits) -> int:
    finding = campaign.replay(seed, edits)
    report.finding(finding)
    if finding.result.verdict == "ok":
        return 0
    return _INCONCLUSIVE if finding.result.verdict == "inconclusive" else _FOUND
