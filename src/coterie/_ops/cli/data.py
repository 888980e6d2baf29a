"""`coterie data`: move a stopped app to another engine, and confirm a restore."""

import time
from typing import Annotated

from coterie._core.concurrency.loops import run_async

from .. import reset
from ..admin.registry import Cli
from ..data import Copied, copy_data
from .generator import CliProgram, command, confirm
from .options import COPY_VARIABLE
from .output import echo, note, pick

_PROGRESS_S = 2.0


@command("data copy", acts=True)
def copy(
    program: CliProgram,
    to: Annotated[str, Cli(metavar="URL", variable=COPY_VARIABLE)],
    *,
    events_to: str = "",
) -> None:
    """Copy the data of TARGET to the empty engine at URL, and verify the copy.

    First stop the nodes and all other programs that use the app. Unfinished runs, sleeps, schedules, maps and
    events are copied. No node can start on the new engine until the copy is complete. If the command is
    interrupted, run it again. Afterwards, the source keeps its data but refuses connections, and the app's
    SQL databases accept only the new engine. `coterie data reset-engine` undoes both.

    Other users of the machine can see command lines, so pass URLs that contain a password in the environment:
    COTERIE_ENGINE for the source, and COTERIE_COPY_TO for URL.

    Options:
        --events-to URL: A separate engine for the events. By default they stay in --events, if that is set.

    Examples:
        coterie data copy examples/shop.py postgresql://host/shop
        coterie data copy examples/shop.py etcd://host --events-to kafka://host --engine postgresql://old/shop
    """
    next_report_s = time.monotonic() + _PROGRESS_S

    def report(amount: Copied) -> None:
        nonlocal next_report_s
        if time.monotonic() > next_report_s:
            next_report_s = time.monotonic() + _PROGRESS_S
            echo(f"{_in_words(amount)} so far", err=True)

    amount = run_async(copy_data(program.app, program.config, to, events_to=events_to, progress=report))
    done = f"{_in_words(amount)} copied and verified. Start the nodes on the new engine."
    program.report(done, **pick(amount, "entries events"))


@command("data reset-engine", acts=True)
def reset_engine(program: CliProgram, *, yes: bool = False) -> None:
    """Confirm that the engine and the SQL databases of TARGET belong together, and replace any earlier ones.

    Use this after a restore or a move of either, to return to the source of `coterie data copy`, if the
    engine is lost, or in a copy of a database that gets its own engine. First stop the nodes. The databases
    forget their engine, and the next node that starts records its own. Unfinished runs stay behind in an
    earlier engine; to keep them, use `coterie data copy` instead.

    Options:
        --yes: Do not ask for confirmation.

    Examples:
        coterie data reset-engine examples/fastapi_shop.py --yes
    """
    if not yes:
        planned = run_async(reset.reset_engine(program.app, program.config, apply=False))
        if planned.writes:
            confirm(program, _consequence_of(planned))
    done = run_async(reset.reset_engine(program.app, program.config, apply=True))
    if done.unreached is not None:
        note(f"the engine was not opened, so no restore or move of it is confirmed: {done.unreached.message}")
    program.report(_summary_of(done), **pick(done, "forgotten confirmed"))


def _consequence_of(planned: reset.Reset) -> str:
    if planned.confirmed:
        return f"{'; '.join(planned.confirmed)}. Open runs continue here, even if they also run elsewhere"
    return f"another engine will not continue the unfinished runs in {_urls_of(planned)}"


def _summary_of(done: reset.Reset) -> str:
    if done.confirmed:
        return f"Confirmed: {'; '.join(done.confirmed)}."
    if done.forgotten:
        return f"Forgot {_urls_of(done)}. The next node records its own engine."
    return "No engine is recorded, and there is no restore or move to confirm."


def _urls_of(changes: reset.Reset) -> str:
    return ", ".join(sorted(set(changes.forgotten.values())))


def _in_words(amount: Copied) -> str:
    entries = "1 entry" if amount.entries == 1 else f"{amount.entries:,} entries"
    if amount.events:
        return f"{entries} and {amount.events:,} events"
    return entries
