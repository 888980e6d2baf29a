"""`coterie config`: each setting, and where it came from."""

from __future__ import annotations

import os
from typing import Any

import click

from ..app import App
from ..errors import most_similar
from ..ports import mask_url
from ..runtime.config import CONFIG_FILE, OPTIONS, SOURCES, Option
from ..runtime.secrets import Secret
from .options import SOURCE_VARIABLE, Command, as_json, epilog, load, node_options, target
from .output import echo, print_json, print_table

__all__ = ["command"]


@click.command(
    "config",
    cls=Command,
    epilog=epilog("coterie config examples/shop.py", "COTERIE_LEASE_S=5 coterie config shop:app --json"),
)
@target
@click.option("--name", metavar="NAME", help="The node's name.")
@node_options
@as_json
def command(target: str, json_: bool, **options: Any) -> None:
    """Show each setting of a node of TARGET and where it came from.

    First the command line counts, then the environment, then coterie.toml, then the default.
    """
    app, config, settings = load(target, options)
    rows = []
    for setting in settings:
        option, value = setting.option, setting.value
        if option.name == "engine" and not value:
            value = config.engine_url(app.name)
        rows.append((option.name, _shown(option, value), setting.source, option.environment))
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


def _shown(option: Option, value: Any) -> Any:
    if option.secret and value:
        return "(secret)"
    return mask_url(value) if isinstance(value, str) else value


def _strangers(app: App) -> list[tuple[str, str]]:
    """Return the environment variables that look like settings and are none, each with advice."""
    known = [SOURCE_VARIABLE, *(option.environment for option in OPTIONS.values())]
    known += [database.variable for database in app.databases.values()]
    known += [f"COTERIE_{name.upper()}" for name in SOURCES]
    known += [
        each.variable + end for each in app.declared(Secret).values() for end in ("", "_FILE", "_COMMAND")
    ]
    found = []
    for name in sorted(os.environ):
        if name.startswith("COTERIE_") and name not in known:
            near = most_similar(name, known)
            found.append((name, f"did you mean {near}?" if near else "it has no effect"))
    return found
