"""`coterie map`: read and write maps from the shell."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any

import click

from ..errors import NotFound
from ..gateway.admin.indexes import drop_index, duplicates, indexes, reindex
from ..gateway.admin.maps import delete_entry, find_any_map, maps, put_entry
from ..gateway.admin.values import json_of
from ..kernel import Runtime
from ..ports.codec import codec_for
from ..state.merged.maps import MergedMap
from ..state.strong.counters import StrongCounter
from ..state.strong.maps import Item
from .options import (
    Command,
    Group,
    as_json,
    engine_options,
    epilog,
    load,
    read_json,
    target,
    tenant,
    with_runtime,
)
from .output import echo, json_line, print_json, print_table, visible

__all__ = ["command"]


@click.group("map", cls=Group)
def command() -> None:
    """Read, write and watch the maps of an app.

    Values are JSON of the map's type. Eventual and causal maps need a running node and have no versions;
    `coterie maps` shows their replicas.
    """


@command.command("list", cls=Command, epilog=epilog("coterie map list examples/shop.py"))
@target
@engine_options
@as_json
def list_(target: str, json_: bool, **options: Any) -> None:
    """List the maps that TARGET declares."""
    app, config, _ = load(target, options)
    found = with_runtime(app, config, maps)
    if json_:
        print_json({"maps": found})
    else:
        rows = [
            (each.name, each.consistency, each.type, "yes" * each.encrypted, "yes" * each.per_tenant)
            for each in found
        ]
        print_table(("map", "consistency", "type", "encrypted", "per tenant"), rows)


@command.command("get", cls=Command, epilog=epilog("coterie map get examples/shop.py stock tea"))
@target
@click.argument("name")
@click.argument("key")
@tenant
@engine_options
@as_json
def get(target: str, name: str, key: str, json_: bool, **options: Any) -> None:
    """Print the value of KEY in the map NAME; exit with 1 if a strong map does not have it."""
    app, config, _ = load(target, options)
    if (counter := app.declared(StrongCounter).get(name)) is not None:
        total = with_runtime(app, config, lambda _: counter.get(key))
        print_json({"key": key, "value": total} if json_ else total)
        return

    async def read(runtime: Runtime) -> Item[Any] | None:
        found = find_any_map(runtime, name)
        item = (
            Item(key, await found.get(key), 0) if isinstance(found, MergedMap) else await found.get_item(key)
        )
        return None if item is None else Item(key, _plain(found.type, item.value), item.version)

    item = with_runtime(app, config, read, empty=lambda item: item is None)
    if item is None:
        raise NotFound(f"{name}[{key!r}] is absent")
    print_json({"key": key, "value": item.value, "version": item.version} if json_ else item.value)


def _plain(tp: object, value: object) -> object:
    return json.loads(json_of(codec_for(tp), value))


@command.command(
    "put",
    cls=Command,
    epilog=epilog(
        "coterie map put examples/shop.py stock tea 10",
        "coterie map put examples/shop.py stock tea 9 --expect 41    # only if it is at version 41",
        "coterie map put examples/shop.py stock new 1 --expect 0     # only if it is absent",
    ),
)
@target
@click.argument("name")
@click.argument("key")
@click.argument("value")
@click.option(
    "--expect", type=click.IntRange(0), help="Write only if the entry is at this version; 0: absent."
)
@click.option("--ttl", "ttl_s", type=float, metavar="SECONDS", help="Delete the entry after this time.")
@tenant
@engine_options
@as_json
def put(
    target: str,
    name: str,
    key: str,
    value: str,
    expect: int | None,
    ttl_s: float | None,
    json_: bool,
    **options: Any,
) -> None:
    """Write VALUE (JSON; `-` reads it from standard input) under KEY in the map NAME, print its version."""
    app, config, _ = load(target, options)
    text = read_json(value, "VALUE", """text takes quotes of its own: '"like this"'""")
    version = with_runtime(
        app, config, lambda runtime: put_entry(runtime, name, key, text, expect=expect, ttl_s=ttl_s)
    )
    if json_ or version:
        print_json({"key": key, "version": version} if json_ else version)


@command.command("delete", cls=Command, epilog=epilog("coterie map delete examples/shop.py stock tea"))
@target
@click.argument("name")
@click.argument("key")
@click.option("--expect", type=click.IntRange(1), help="Delete only if the entry is at this version.")
@tenant
@engine_options
@as_json
def delete(target: str, name: str, key: str, expect: int | None, json_: bool, **options: Any) -> None:
    """Remove KEY from the map NAME, if it is there."""
    app, config, _ = load(target, options)
    with_runtime(app, config, lambda runtime: delete_entry(runtime, name, key, expect=expect))
    if json_:
        print_json({"key": key, "absent": True})


@command.command(
    "scan",
    cls=Command,
    epilog=epilog(
        "coterie map scan examples/shop.py stock",
        "coterie map scan examples/shop.py sales --prefix 2026- --limit 20 --json",
    ),
)
@target
@click.argument("name")
@click.option("--prefix", default="", help="Only keys that start with this.")
@click.option("--limit", type=click.IntRange(1), help="At most so many entries.")
@tenant
@engine_options
@as_json
def scan(target: str, name: str, prefix: str, limit: int | None, json_: bool, **options: Any) -> None:
    """List the entries of the map NAME in the order of their keys; with --json one object a line."""
    app, config, _ = load(target, options)
    rows: list[tuple[str, ...]] = []

    async def read(runtime: Runtime) -> str:
        found, last = find_any_map(runtime, name), ""
        counter = app.declared(StrongCounter).get(name)
        items = _sums(counter, prefix, limit) if counter else found.scan(prefix, limit=limit)
        async with aclosing(items):
            async for each in items:
                last, value = each.key, json_of(codec_for(int if counter else found.type), each.value)
                if json_:
                    print_json({"key": each.key, "value": json.loads(value), "version": each.version})
                else:
                    rows.append((each.key, value, str(each.version or "-")))
        return last

    with_runtime(app, config, read, empty=lambda last: not last)
    if not json_:
        print_table(("key", "value", "version"), rows)


async def _sums(counter: StrongCounter, prefix: str, limit: int | None) -> AsyncGenerator[Item[Any], None]:
    async with aclosing(counter.scan(prefix)) as sums:
        async for key, total in sums:
            yield Item(key, total, 0)
            if limit is not None and not (limit := limit - 1):
                return


@command.command(
    "watch",
    cls=Command,
    epilog=epilog(
        "coterie map watch shop.py carts", "coterie map watch shop.py carts --prefix ada --new --json"
    ),
)
@target
@click.argument("name")
@click.option("--prefix", default="", help="Only keys that start with this.")
@click.option("--new", is_flag=True, help="Leave out the entries that exist already.")
@click.option("--limit", type=click.IntRange(1), help="Stop after so many lines.")
@tenant
@engine_options
@as_json
def watch(
    target: str, name: str, prefix: str, new: bool, limit: int | None, json_: bool, **options: Any
) -> None:
    """Print the entries of the map NAME, and then each change until Ctrl-C."""
    app, config, _ = load(target, options)

    async def follow(runtime: Runtime) -> None:
        found = find_any_map(runtime, name)
        async with aclosing(found.watch(prefix, initial=not new)) as changes:
            for _ in range(limit or sys.maxsize):
                change = await anext(changes)
                value = None if change.deleted else _plain(found.type, change.value)
                if json_:
                    print_json({"key": change.key, "value": value, "deleted": change.deleted})
                else:
                    text = click.style("deleted", fg="red") if change.deleted else visible(json_line(value))
                    echo(f"{click.style(time.strftime('%X'), dim=True)}  {visible(change.key)}  {text}")

    with_runtime(app, config, follow)


@command.command("indexes", cls=Command, epilog=epilog("coterie map indexes examples/shop.py"))
@target
@engine_options
@as_json
def indexes_(target: str, json_: bool, **options: Any) -> None:
    """List the secondary indexes, and whether they are ready."""
    app, config, _ = load(target, options)
    found = with_runtime(app, config, indexes)
    shared = with_runtime(app, config, duplicates) if any(each.duplicates for each in found) else {}
    if json_:
        print_json({"indexes": found, "duplicates": shared})
    else:
        rows = [(each.map, each.id, each.state, str(each.pending)) for each in found]
        print_table(("map", "index", "state", "pending"), rows)
        for path, (first, second) in shared.items():
            echo(f"{path} is unique, but {first!r} and {second!r} have the same term. Change one of them.")


@command.command("reindex", cls=Command, epilog=epilog("coterie map reindex club.py users email"))
@target
@click.argument("name")
@click.argument("index")
@engine_options
@as_json
def reindex_(target: str, name: str, index: str, json_: bool, **options: Any) -> None:
    """Build INDEX of the map NAME again, and wait until it is ready."""
    app, config, _ = load(target, options)
    with_runtime(app, config, lambda runtime: reindex(runtime, name, index))
    if json_:
        print_json({"index": index, "ready": True})


@command.command(
    "drop-index", cls=Command, epilog=epilog("coterie map drop-index club.py users/email.5f0c2a91")
)
@target
@click.argument("path", metavar="MAP/ID")
@engine_options
@as_json
def drop_index_(target: str, path: str, json_: bool, **options: Any) -> None:
    """Delete an obsolete index. `coterie map indexes` shows its map and its id."""
    app, config, _ = load(target, options)
    with_runtime(app, config, lambda runtime: drop_index(runtime, path))
    if json_:
        print_json({"index": path, "absent": True})
