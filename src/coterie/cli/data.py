"""`coterie data`: move the data of an app between engines, or keep it in a file."""

from __future__ import annotations

import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import click

from ..errors import InvalidArgument
from ..node import NodeConfig
from ..node.data import Difference, EngineData, Source, compare, export_data, import_data, open_data
from ..node.data_file import DataFile
from .options import (
    SOURCE_VARIABLE,
    Command,
    Group,
    as_json,
    audit_command,
    engine_options,
    epilog,
    load,
    run_async,
    target,
)
from .output import echo, print_json

__all__ = ["command"]

_source = click.argument("source", metavar="FILE|URL", envvar=SOURCE_VARIABLE)


@click.group("data", cls=Group)
def command() -> None:
    """Move the data of an app to another engine, or keep it in a file.

    That is all that its maps, sequences, schedules and configurations hold, the replies of idempotent calls,
    and topics. Locks and memberships end with the nodes that hold them.
    """


@command.command(
    "export",
    cls=Command,
    epilog=epilog(
        "coterie data export examples/shop.py shop.data",
        "coterie data export examples/shop.py shop.data --engine nats://host:4222 --json",
    ),
)
@target
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@engine_options
@as_json
def export(target: str, file: Path, json_: bool, **options: Any) -> None:
    """Write the data of TARGET to a new FILE, and check that the two are the same.

    Stop the nodes before, so that no transaction is in the file by half. An export that was interrupted goes
    on where it was.
    """
    app, config, _ = load(target, options)

    async def body() -> Difference:
        async with open_data(app.name, config, source=True) as data:
            await audit_command(data.store, app.name)
            return await export_data(data, file, _Progress("exported"))

    _print(run_async(body()), f"exported to {file}", json_=json_)


@command.command(
    "import",
    cls=Command,
    epilog=epilog(
        "coterie data import examples/shop.py shop.data --engine postgresql://host/shop",
        "# from an engine that is in use, with a stop of seconds:",
        "coterie data import examples/shop.py sqlite:///.coterie/shop.db --engine nats://host --running",
        "# stop the nodes",
        "coterie data import examples/shop.py sqlite:///.coterie/shop.db --engine nats://host",
        "# start the nodes with --engine nats://host",
    ),
)
@target
@_source
@click.option("--running", is_flag=True, help="Nodes still use the source. Import once more without this.")
@click.option("--replace", is_flag=True, help="Delete other data of TARGET that the engine has.")
@engine_options
@as_json
def import_(target: str, source: str, running: bool, replace: bool, json_: bool, **options: Any) -> None:
    """Bring the data of TARGET from a file, or from the engine at a URL, to the engine of --engine.

    In the end all of it has been read again and compared. Until then no node starts on the engine. An import
    that was interrupted resumes where it stopped.

    Other users of the machine can see command lines. Put URLs with a password into the environment:
    COTERIE_SOURCE for the source, COTERIE_ENGINE for the engine.
    """
    app, config, _ = load(target, options)
    if source in {config.engine, config.store_url}:
        raise InvalidArgument("the source is the engine itself", hint="name another one with --engine URL")

    async def body() -> Difference:
        async with _open(source, app.name, config) as data, open_data(app.name, config) as engine:
            if isinstance(data, EngineData):
                await audit_command(data.store, app.name)
            found = await import_data(
                data, engine, running=running, replace=replace, progress=_Progress("compared")
            )
            if not running:  # Only now, because the log itself may have come with the data.
                await audit_command(engine.store, app.name)
            return found

    found = run_async(body())
    _print(
        found, "copied; stop the nodes, and import again to finish" if running else "imported", json_=json_
    )


@command.command(
    "compare",
    cls=Command,
    epilog=epilog(
        "coterie data compare examples/shop.py shop.data",
        "coterie data compare examples/shop.py sqlite:///old.db --engine postgresql://host/shop",
    ),
)
@target
@_source
@engine_options
@as_json
def compare_(target: str, source: str, json_: bool, **options: Any) -> None:
    """Say how the data of TARGET differs from a file, or from the engine at a URL; exit with 1 if it does.

    A file is checked first. Nothing is changed.
    """
    app, config, _ = load(target, options)

    async def body() -> Difference:
        async with (
            _open(source, app.name, config) as data,
            open_data(app.name, config, reading=True) as engine,
        ):
            return await compare(data, engine, _Progress("compared"))

    found = run_async(body())
    words = (
        f"missing or different: {found.missing:,}; not in the source: {found.extra:,}"
        if found
        else "the same"
    )
    _print(found, words, json_=json_)
    if found:
        sys.exit(1)


@asynccontextmanager
async def _open(source: str, app: str, config: NodeConfig) -> AsyncIterator[Source]:
    if "://" not in source:
        yield DataFile(Path(source), app)
        return
    async with open_data(app, config, url=source, source=True) as data:
        yield data


class _Progress:
    """Prints every few seconds how far a command is, for people."""

    def __init__(self, verb: str) -> None:
        self._verb = verb
        self._next = time.monotonic() + 2

    def __call__(self, found: Difference) -> None:
        if time.monotonic() > self._next:
            self._next = time.monotonic() + 2
            echo(f"{_amount(found)} {self._verb} so far", err=True)


def _amount(found: Difference) -> str:
    entries = "1 entry" if found.entries == 1 else f"{found.entries:,} entries"
    return f"{entries} and {found.records:,} records" if found.records else entries


def _print(found: Difference, words: str, *, json_: bool) -> None:
    if json_:
        names = ("entries", "records", "missing", "extra")
        print_json({name: getattr(found, name) for name in names})
    else:
        echo(f"{_amount(found)}: {words}")
