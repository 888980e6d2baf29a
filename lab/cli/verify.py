"""`python -m lab verify`: check that a real engine keeps its promises under faults."""

import asyncio
import logging
import os
import random
import re
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Literal

import click
from msgspec import Meta

from coterie._core.concurrency.loops import run_async
from coterie._ops.admin.registry import Cli
from coterie._ops.cli import generator
from coterie._ops.cli.generator import File, Length, Terminal, comma_separated
from coterie._ops.cli.options import as_json
from coterie._ops.cli.output import note
from coterie.errors import InvalidArgument

from ..verify import Report, Run, VerifyConfig, verify
from ..verify.plan import DEFAULT_CLASSES
from ..verify.suites import ScratchNamespaces
from ..verify.workloads import DEFAULT_WORKLOADS
from .servers import engine_settings
from .verify_report import JsonReport, TextReport, VerifyReport

_FOLDER = Path(".coterie") / "verify"


@generator.command("verify", (as_json,))
def command(
    terminal: Terminal,
    engine: str,
    *,
    members: Annotated[Literal[1, 3], Cli("--nodes")] = 3,
    workloads: Annotated[tuple[str, ...], Cli("--workload", parse=comma_separated)] = DEFAULT_WORKLOADS,
    faults: Annotated[tuple[str, ...], Cli(parse=comma_separated)] = DEFAULT_CLASSES,
    time_s: Length = 60,
    clients: int = 8,
    rate: float = 10.0,
    seed: Annotated[int, Meta(ge=0)] | None = None,
    settings: Annotated[tuple[str, ...], Cli("--set")] = (),
    strict: bool = False,
    history: File | None = None,
    conformance: bool = False,
    only: str = "",
) -> None:
    """Put ENGINE under load and faults, and check what clients saw against the engine's guarantees.

    ENGINE is the name of an engine, such as sqlite or etcd, of which a cluster is started for the run. It can
    also be the URL of a running engine, which gets no faults. Exits with 1 if a guarantee was broken, and
    with 3 if one could not be decided. A violation of a property that the engine does not guarantee is
    shown, but fails only with --strict.

    Options:
        --nodes: How many members the engine has.
        --workload NAME,...: What clients do, all at once; also workflows and topics, on nodes that get
            faults, too.
        --faults CLASS,...: What is done to members, or none; also failover, where replicas are promoted by
            hand.
        --time: How long clients work; starting, healing and judging come on top.
        --clients: Clients of each workload.
        --rate: How many actions a client begins in a second, at most.
        --seed: The seed of the plan of faults and work; by default a new one.
        --set NAME=VALUE: A setting of the engine's own.
        --strict: Also fail if a property is violated that the engine does not guarantee.
        --history: Where the history is kept; of several workloads, with the name of each before the suffix.
        --conformance: Only run the conformance suites at the URL, each check in a new schema or prefix.
        --only TEXT: With --conformance, only the checks that have this in their names.

    Examples:
        python -m lab verify sqlite --time 20s
        python -m lab verify etcd --faults kill,pause,partition
        python -m lab verify redis --faults failover --workload set      # loses what it had acknowledged
        python -m lab verify redis://127.0.0.1:6379 --workload log
        python -m lab verify postgres --workload workflows
        python -m lab verify postgres+kafka --workload topics             # state on one, events on the other
        python -m lab verify postgresql://me@host/test --conformance
    """
    # uvloop forks to start a node. Once an engine has used gRPC, its fork handlers can abort the child.
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    if conformance:
        sys.exit(run_async(_run_conformance(terminal, ScratchNamespaces(engine), only)))
    if only:
        raise InvalidArgument("--only chooses among the checks of --conformance", hint="add that")
    if seed is None:
        seed = random.SystemRandom().randrange(1_000_000)
    config = VerifyConfig(
        engine=engine,
        members=members,
        workloads=workloads,
        faults=faults,
        time_s=time_s,
        clients=clients,
        rate_per_s=rate,
        seed=seed,
        settings=engine_settings(settings),
    )
    if history is not None and not history.absolute().parent.is_dir():
        raise InvalidArgument(f"there is no folder {history.absolute().parent}", hint="make it first")
    # The engines would log each lost connection. Those are expected, and the report counts the errors.
    logging.getLogger("coterie").addHandler(logging.NullHandler())
    printer: VerifyReport = JsonReport(config) if terminal.json else TextReport(config)
    report = run_async(_run(config, printer, _history_paths(config, history)))
    printer.print_report(report, strict=strict)
    sys.exit(report.exit_code(strict=strict))


async def _run_conformance(terminal: Terminal, namespaces: ScratchNamespaces, only: str) -> int:
    """Run the conformance suites, and return the exit code."""
    names = f"{namespaces.option}={namespaces.stem}*"
    if not terminal.json:  # First, since the run may be interrupted.
        note(
            f"Each check has a new place, {names}, whose entries and topics are deleted afterwards. What the "
            "engine has made for itself there stays, such as tables or streams: remove that by hand."
        )
    reports = [report async for report in namespaces.run_suites(re.escape(only))]
    if not any(each.passed or each.failed for each in reports):
        raise InvalidArgument(f"no check of this engine has {only!r} in its name")
    ports = {
        each.port: {
            "kept": each.passed,
            "broken": {failed.name: repr(failed.error) for failed in each.failed},
            "not_promised": each.not_promised,
        }
        for each in reports
    }
    terminal.report("\n".join(map(str, reports)), left_behind=names, **ports)
    return 0 if all(each.ok for each in reports) else 1


def _history_paths(config: VerifyConfig, history: Path | None) -> Callable[[str], Path]:
    """Return a function that gives the path of the history of a workload."""
    engine = re.sub(r"[^A-Za-z0-9]+", "-", config.engine.rpartition("@")[2]).strip("-")[:60]
    folder = _FOLDER / f"{engine}-{config.seed}"

    def path(workload: str) -> Path:
        if history is None:
            return folder / f"{workload}.jsonl"
        if len(config.workloads) == 1:
            return history
        return history.with_stem(f"{history.stem}-{workload}")

    return path


async def _run(config: VerifyConfig, printer: VerifyReport, history_path: Callable[[str], Path]) -> Report:
    """Run `verify`. The first Ctrl-C ends the run and checks its history so far; the second aborts."""
    runs: list[Run] = []
    running = asyncio.create_task(verify(config, histories=history_path, watch=runs.append))

    def interrupt() -> None:
        if runs and not runs[0].interrupted:
            runs[0].interrupt()
        else:
            running.cancel()

    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        loop.add_signal_handler(number, interrupt)
    with printer.running():
        while not running.done():
            await asyncio.wait([running], timeout=0.1)
            printer.show_progress(runs[0] if runs else None)
    try:
        return running.result()
    except asyncio.CancelledError:
        raise click.Abort from None
    finally:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            loop.remove_signal_handler(number)
