"""`coterie config`: the settings of a node, and the configuration that all nodes share."""

from __future__ import annotations

import os
from typing import Any

import click

from ..errors import most_similar
from ..gateway.admin.config import configs, masked, rollback_config, set_config
from ..kernel.secrets import Secret
from ..kernel.settings.config import CONFIG_FILE
from ..node import App
from ..node.settings import KEYS
from .options import (
    SOURCE_VARIABLE,
    Command,
    ListGroup,
    as_json,
    engine_options,
    epilog,
    load,
    name_option,
    node_options,
    read_json,
    target,
    with_runtime,
)
from .output import echo, moment, print_json, print_table

__all__ = ["command"]


@click.group(
    "config",
    cls=ListGroup,
    epilog=epilog("coterie config shop:app --json", "coterie config history shop:app"),
)
def command() -> None:
    """Show the settings of a node, and change the configuration that all nodes share (`app.config`).

    `coterie config TARGET` lists the settings.
    """


@command.command(
    "list",
    cls=Command,
    epilog=epilog("coterie config examples/shop.py", "COTERIE_LEASE_S=5 coterie config shop:app --json"),
)
@target
@name_option
@node_options
@as_json
def list_(target: str, json_: bool, **options: Any) -> None:
    """Show each setting of a node of TARGET and where it came from.

    First the command line counts, then the environment, then coterie.toml, then the default.
    """
    app, config, settings = load(target, options)
    rows = []
    for setting in settings:
        option, value = setting.option, setting.value
        if option.name == "engine" and not value:
            value = config.engine_url(app.name)
        rows.append((option.name, masked(option, value), setting.source, option.environment))
    rows += [(f"gateway.{name}", value, CONFIG_FILE, "") for name, value in sorted(config.gateway.items())]
    if json_:
        print_json({name: {"value": value, "source": source} for name, value, source, _ in rows})
    else:
        columns = ("setting", "value", "from", "environment variable")
        print_table(
            columns, [(name, "" if value is None else str(value), *rest) for name, value, *rest in rows]
        )
    for name, near in _strangers(app):
        echo(click.style("note:  ", fg="yellow") + f"{name} is no setting; {near}", err=True)


def _strangers(app: App) -> list[tuple[str, str]]:
    """Return the environment variables that look like settings and are none, each with advice."""
    known = [SOURCE_VARIABLE, *(f"COTERIE_{key.upper()}" for key in KEYS)]
    known += [database.variable for database in app.databases.values()]
    known += [
        each.variable + end for each in app.declared(Secret).values() for end in ("", "_FILE", "_COMMAND")
    ]
    found = []
    for name in sorted(os.environ):
        if name.startswith("COTERIE_") and name not in known:
            near = most_similar(name, known)
            found.append((name, f"did you mean {near}?" if near else "it has no effect"))
    return found


@command.command(cls=Command, epilog=epilog("coterie config history shop:app Limits"))
@target
@click.argument("name", required=False)
@engine_options
@as_json
def history(target: str, name: str | None, json_: bool, **options: Any) -> None:
    """Show the versions of shared configurations, and which nodes use each. Times are UTC."""
    app, config, _ = load(target, options)
    found = with_runtime(app, config, lambda runtime: configs(runtime, name))
    if json_:
        print_json({"configs": found})
        return
    rows = []
    for each in found:
        for version in each.versions:
            users = ", ".join(node for node, number in each.nodes.items() if number == version.number)
            when = moment(version.at) if version.number else "default"
            rows.append((each.name, str(version.number), when, version.value, version.note, users))
    print_table(("configuration", "version", "set", "value", "note", "used by"), rows)


@command.command("set", cls=Command, epilog=epilog("""coterie config set shop:app Limits '{"most": 5}'"""))
@target
@click.argument("name")
@click.argument("value")
@click.option("--expect", type=click.IntRange(0), help="Only if this is the newest version.")
@click.option("--note", default="", help="Why you change it, for the history.")
@engine_options
@as_json
def set_(
    target: str, name: str, value: str, expect: int | None, note: str, json_: bool, **options: Any
) -> None:
    """Change the shared configuration NAME. VALUE is a JSON object of the fields to change."""
    app, config, _ = load(target, options)
    text = read_json(value, "VALUE", """for instance '{"most": 5}', in quotes for the shell""")
    new = with_runtime(app, config, lambda runtime: set_config(runtime, name, text, expect=expect, note=note))
    _print_version(name, new, json_=json_)


@command.command(cls=Command, epilog=epilog("coterie config rollback shop:app Limits 11"))
@target
@click.argument("name")
@click.argument("number", type=click.IntRange(0))
@engine_options
@as_json
def rollback(target: str, name: str, number: int, json_: bool, **options: Any) -> None:
    """Restore version NUMBER of the shared configuration NAME. Version 0 has the defaults."""
    app, config, _ = load(target, options)
    new = with_runtime(app, config, lambda runtime: rollback_config(runtime, name, number))
    _print_version(name, new, json_=json_)


def _print_version(name: str, number: int, *, json_: bool) -> None:
    if json_:
        print_json({"config": name, "version": number})
    else:
        echo(f"{name} is now at version {number}.")
