"""`coterie in-doubt`: the transactions over several databases that have not ended everywhere."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import click
import msgspec

from ..errors import NotFound
from ..node import App, NodeConfig
from ..ports.context import current
from ..state.strong.two_phase import Coordinator, GlobalTransaction
from .options import Command, ListGroup, as_json, connected, engine_options, epilog, load, run_async, target
from .output import echo, moment, print_json, print_table

__all__ = ["command"]


@click.group("in-doubt", cls=ListGroup, invoke_without_command=False)
def command() -> None:
    """Show the transactions over several databases that have yet to end.

    `coterie in-doubt TARGET` lists them.
    """


async def _with_coordinator(
    app: App, config: NodeConfig, body: Callable[[Coordinator], Awaitable[None]]
) -> None:
    if not app.databases:
        raise NotFound(f"the app {app.name!r} declares no other databases", hint="app.database declares one")
    async with connected(app, config):
        await body(current().bindings[Coordinator])


@command.command(
    "list",
    cls=Command,
    epilog=epilog("coterie in-doubt shop:app", "coterie in-doubt shop:app --json"),
)
@target
@engine_options
@as_json
def list_(target: str, json_: bool, **options: Any) -> None:
    """List the transactions in doubt, and what keeps them. Times are UTC.

    It also asks the databases for transactions of this app that nobody here knows.
    """
    app, config, _ = load(target, options)

    async def body(here: Coordinator) -> None:
        records, unknown = await here.records(), await here.unknown()
        if json_:
            transactions = [{"id": id_} | msgspec.to_builtins(each) for id_, each in records.items()]
            others = [{"database": database, "name": name} for database, name in unknown]
            print_json({"transactions": transactions, "unknown": others})
            return
        if records:
            print_table(
                ("id", "function", "node", "began", "databases", "state"),
                [_row(id_, record) for id_, record in records.items()],
            )
        elif not unknown:
            echo("Nothing is in doubt.")
        for database, name in unknown:
            echo(
                f"{database}: nobody here knows the prepared transaction {name}. If no other cluster does, "
                f"end it there: ROLLBACK PREPARED '{name}'"
            )

    run_async(_with_coordinator(app, config, body))


def _row(id_: str, record: GlobalTransaction) -> tuple[tuple[str, str] | str, ...]:
    state = {None: "is not decided", True: "commits", False: "rolls back"}[record.commit]
    return (
        id_,
        record.name,
        record.node,
        moment(record.began),
        ", ".join(record.branches),
        (record.error, "red") if record.error else (state, "yellow"),
    )


@command.command(
    "forget",
    cls=Command,
    epilog=epilog("coterie in-doubt forget shop:app 01MABFWRTYXP62SPAEH31JZ3SV"),
)
@target
@click.argument("id")
@engine_options
@as_json
def forget(target: str, id: str, json_: bool, **options: Any) -> None:  # noqa: A002 - click names it so
    """Forget the transaction ID, which somebody had ended by hand in one database. Mend the data before."""
    app, config, _ = load(target, options)

    async def body(here: Coordinator) -> None:
        await here.forget(id)
        if json_:
            print_json({"forgotten": id})
        else:
            echo(f"{id} is forgotten.")

    run_async(_with_coordinator(app, config, body))
