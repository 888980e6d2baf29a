"""`coterie data`: move a stopped app to another engine."""

import time
from typing import Annotated

from coterie._core.concurrency.loops import run_async
from coterie._core.sql.engine_record import EngineRecord, run_once
from coterie._core.sql.tables import BaseTables

from ..admin.registry import Cli
from ..data import Copied, copy_data
from .generator import CliProgram, command, confirm
from .options import COPY_VARIABLE
from .output import echo, pick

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
    events are copied, and the source is not changed. No node can start on the new engine until the copy is
    complete. If the command is interrupted, run it again. Afterwards, the app's SQL databases accept only
    the new engine.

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
    """Make the SQL databases of TARGET forget which engine drains their outbox.

    Use this if that engine is lost, or in a copy of a database that gets its own engine. First stop the
    nodes. The next node that starts records its engine. Unfinished runs stay behind in the old engine; to
    keep them, use `coterie data copy` instead.

    Options:
        --yes: Do not ask for confirmation.

    Examples:
        coterie data reset-engine examples/fastapi_shop.py --yes
    """
    records = {}
    engines = {}
    for tables in program.app.declared(BaseTables).values():
        record = EngineRecord(tables._connector, tables._source)
        engine = run_async(run_once(tables._connector, record.read))
        if engine is not None:
            records[tables._connector] = record
            engines[tables._source] = engine.url
    if not records:
        program.report("No engine is recorded.", forgotten=engines)
        return
    urls = ", ".join(sorted(set(engines.values())))
    if not yes:
        confirm(program, f"another engine will not continue the unfinished runs in {urls}")
    for connector, record in records.items():
        run_async(run_once(connector, record.delete))
    program.report(f"Forgot {urls}. The next node records its own engine.", forgotten=engines)


def _in_words(amount: Copied) -> str:
    entries = "1 entry" if amount.entries == 1 else f"{amount.entries:,} entries"
    if amount.events:
        return f"{entries} and {amount.events:,} events"
    return entries
