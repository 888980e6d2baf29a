"""`coterie data`: move the data of an app between engines, or keep it in a file."""

from __future__ import annotations

import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated

from ..errors import InvalidArgument
from ..gateway.admin.registry import Cli
from ..node import NodeConfig
from ..node.data import Difference, Source, compare, export_data, import_data, open_data
from ..node.data_file import DataFile
from .generator import File, Program, command
from .options import SOURCE_VARIABLE, run_async
from .output import echo, pick

__all__ = ["compare_", "export", "import_"]

_Source = Annotated[str, Cli(metavar="FILE|URL", variable=SOURCE_VARIABLE)]


@command("data export")
def export(program: Program, file: File) -> None:
    """Write the data of TARGET to a new FILE, and check that the two are the same.

    Stop the nodes first, or the file may hold half of a transaction. An export that was interrupted
    resumes where it stopped.

    Examples:
        coterie data export examples/shop.py shop.data
        coterie data export examples/shop.py shop.data --engine nats://host:4222 --json
    """
    app, config = program.app, program.config

    async def body() -> Difference:
        async with open_data(app.name, config, source=True) as data:
            return await export_data(data, file, _Progress("exported"))

    _report(program, run_async(body()), f"exported to {file}")


@command("data import")
def import_(program: Program, source: _Source, *, running: bool = False, replace: bool = False) -> None:
    """Bring the data of TARGET from a file, or from the engine at a URL, to the engine of --engine.

    In the end all of it has been read again and compared. Until then no node starts on the engine. An import
    that was interrupted resumes where it stopped.

    Other users of the machine can see command lines. Put URLs with a password into the environment:
    COTERIE_SOURCE for the source, COTERIE_ENGINE for the engine.

    Options:
        --running: Nodes still use the source. Import once more without this.
        --replace: Delete other data of TARGET that the engine has.

    Examples:
        coterie data import examples/shop.py shop.data --engine postgresql://host/shop
        # from an engine that is in use, with a stop of seconds:
        coterie data import examples/shop.py sqlite:///.coterie/shop.db --engine nats://host --running
        # stop the nodes
        coterie data import examples/shop.py sqlite:///.coterie/shop.db --engine nats://host
        # start the nodes with --engine nats://host
    """
    app, config = program.app, program.config
    if source in {config.engine, config.store}:
        raise InvalidArgument("the source is the engine itself", hint="name another one with --engine URL")

    async def body() -> Difference:
        async with _open(source, app.name, config) as data, open_data(app.name, config) as engine:
            return await import_data(
                data, engine, running=running, replace=replace, progress=_Progress("compared")
            )

    found = run_async(body())
    _report(program, found, "copied; stop the nodes, and import again to finish" if running else "imported")


@command("data compare")
def compare_(program: Program, source: _Source) -> None:
    """Say how the data of TARGET differs from a file, or from the engine at a URL; exit with 1 if it does.

    A file is checked first. Nothing is changed.

    Examples:
        coterie data compare examples/shop.py shop.data
        coterie data compare examples/shop.py sqlite:///old.db --engine postgresql://host/shop
    """
    app, config = program.app, program.config

    async def body() -> Difference:
        async with (
            _open(source, app.name, config) as data,
            open_data(app.name, config) as engine,
        ):
            return await compare(data, engine, _Progress("compared"))

    found = run_async(body())
    words = (
        f"missing or different: {found.missing:,}; not in the source: {found.extra:,}"
        if found
        else "the same"
    )
    _report(program, found, words)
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
    return entries + f" and {found.records:,} records" * bool(found.records)


def _report(program: Program, found: Difference, words: str) -> None:
    facts = pick(found, "entries records missing extra")
    program.report(f"{_amount(found)}: {words}", **facts)
