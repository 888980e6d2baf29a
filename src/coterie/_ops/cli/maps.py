"""`coterie maps`: read and write maps from the shell."""

import json
import sys
import time
from contextlib import aclosing
from types import SimpleNamespace
from typing import Annotated, Any

import click
from msgspec import Meta

from coterie._core.codec import codec_for
from coterie._core.errors import CorruptData, NotFound
from coterie._core.kernel.runtime import Runtime
from coterie._core.maps import Item

from ..admin.maps import find_any_map, put_entry
from ..admin.registry import Cli
from ..admin.values import json_of
from .generator import CliProgram, command, view
from .output import echo, json_line, note, print_json, print_table, visible

_Prefix = Annotated[str, Cli(help="Only keys that start with this.")]
_Limit = Annotated[int, Meta(ge=1)] | None


@command("maps get")
def get(program: CliProgram, name: str, key: str) -> None:
    """Print the value of KEY in the map NAME; exit with 1 if a strong map does not have it.

    Examples:
        coterie maps get examples/shop.py stock tea
    """

    async def read(runtime: Runtime) -> Item[object] | None:
        found = find_any_map(runtime, name)
        item = await found.get_item(key)
        if item is None:
            return None
        return Item(key, _plain(found.type, item.value), item.version, item.expires_at)

    item = program.run(read, empty=lambda item: item is None)
    if item is None:
        raise NotFound(f"the map {name} has no key {key!r}")
    if program.json:
        expiry = {"expires_at": item.expires_at} if item.expires_at else {}
        print_json({"key": key, "value": item.value, "version": item.version, **expiry})
    else:
        print_json(item.value)


def _plain(tp: object, value: object) -> object:
    return json.loads(json_of(codec_for(tp), value))


@view(put_entry)
def put(version: int, _: SimpleNamespace) -> None:
    """Print only the new version, which a script can pass to --expect. Only strong maps have versions."""
    if version:
        print_json(version)


@command("maps scan")
def scan(program: CliProgram, name: str, *, prefix: _Prefix = "", limit: _Limit = None) -> None:
    """List the entries of the map NAME in key order. With --json, print one object per line.

    Options:
        --limit: List at most this many entries.

    Examples:
        coterie maps scan examples/shop.py stock
        coterie maps scan examples/shop.py sales --prefix 2026- --limit 20 --json
    """
    rows: list[tuple[str, ...]] = []

    def show(item: Any, value: str) -> None:
        if program.json:
            print_json({"key": item.key, "value": json.loads(value), "version": item.version})
        else:
            rows.append((item.key, value, str(item.version or "-")))

    async def read(runtime: Runtime) -> str:
        found = find_any_map(runtime, name)
        last = ""
        async with aclosing(found.scan(prefix, limit=limit)) as items:
            try:
                async for each in items:
                    last = each.key
                    show(each, json_of(codec_for(found.type), each.value))
            except CorruptData as error:
                if not rows:
                    raise
                note(f"not all entries are shown: {error.message}")
        return last

    program.run(read, empty=lambda last: not last)
    if not program.json:
        print_table(("key", "value", "version"), rows)


@command("maps watch")
def watch(
    program: CliProgram, name: str, *, prefix: _Prefix = "", new: bool = False, limit: _Limit = None
) -> None:
    """Print the entries of the map NAME, and then each change until Ctrl-C.

    Options:
        --new: Leave out the entries that already exist.
        --limit: Stop after this many lines.

    Examples:
        coterie maps watch shop.py carts
        coterie maps watch shop.py carts --prefix ada --new --json
    """

    async def follow(runtime: Runtime) -> None:
        found = find_any_map(runtime, name)
        async with aclosing(found.watch(prefix, initial=not new)) as changes:
            for _ in range(limit or sys.maxsize):
                change = await anext(changes)
                value = None if change.deleted else _plain(found.type, change.value)
                if program.json:
                    print_json({"key": change.key, "value": value, "deleted": change.deleted})
                else:
                    text = click.style("deleted", fg="red") if change.deleted else visible(json_line(value))
                    echo(f"{click.style(time.strftime('%X'), dim=True)}  {visible(change.key)}  {text}")

    program.run(follow)
